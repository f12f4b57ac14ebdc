"""The register: a small compare-and-set table that several stores maintain by majority vote (CASPaxos, Rystsov 2018).

An *acceptor* is one store's part of the register, and a *voter set* (`VoterSet`) lists the acceptors. A *proposer* is a process
that reads or writes the register. ``votes`` implements one acceptor, ``proposal`` runs one operation of a proposer, and
``votes`` defines voter sets. ``actors.store.acceptor`` persists the votes, and ``actors.replication.register_client`` sends
the messages.
"""

"""The register: a small compare-and-set table that several stores maintain by majority vote (CASPaxos, Rystsov 2018).

An *acceptor* is one store's part of the register, and a *voter set* (`VoterSet`) lists the acceptors. A *proposer* is a process
that reads or writes the register. ``votes`` has the rules of acceptors and voter sets, and ``proposal`` runs one operation of a
proposer. ``actors.store.acceptor`` persists the votes, and ``actors.replication.register_client`` sends the messages.
"""

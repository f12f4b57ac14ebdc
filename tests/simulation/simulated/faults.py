"""The faults of a seeded run (processes, disks, network and register), and concurrent operator actions.

Faults stay within the fault model: in every range that is declared or being declared, at least one store has lost no synced
data.
"""

from random import Random
from typing import Any

from simulated.client_network import ClientNetwork
from simulated.register import Register
from simulated.scheduler import EventScheduler, Process
from simulated.shells.client import ClientProcess
from simulated.shells.session import SessionProcess
from simulated.shells.store import INCARNATION, Disk, StoreProcess
from simulated.shells.supervisor import SupervisorProcess
from trilogue.actors.protocol.format.records import EXPIRY, FLOOR, Expiry, ExpiryRule, LowWatermark
from trilogue.actors.protocol.replication.ensemble import ReplicationOptions

PROCESSES_MAX = 14
CLOCK_RIGHT_AGAIN_MS = 250


class Faults(EventScheduler):
    """A simulation with fault injection. `step_rng` is the random generator of the current step."""

    register: Register
    stores: dict[str, StoreProcess]
    disks: dict[str, Disk]
    sessions: list[SessionProcess]
    clients: list[ClientProcess]
    supervisor: SupervisorProcess
    options: ReplicationOptions
    step_rng: Random
    cut_off: set[tuple[str, str]]
    client_network: ClientNetwork
    calm: bool
    skip_liveness_chance: float

    # ------------------------------------------------------------------ run interface and helpers

    def start_store(self, name: str) -> None:
        raise NotImplementedError

    def start_session(self, session: str, take: bool = False) -> SessionProcess:
        raise NotImplementedError

    def start_client(self, name: str) -> None:
        raise NotImplementedError

    def start_supervisor(self) -> None:
        raise NotImplementedError

    def newest(self, session: str) -> SessionProcess:
        raise NotImplementedError

    @property
    def owners(self) -> list[SessionProcess]:
        """Return the processes that own the partition, believe that they do, or are taking it over."""
        return [session for session in self.sessions if session.alive and session.machine is not None]

    @property
    def spares(self) -> list[SessionProcess]:
        """Return the processes that own no partition."""
        return [session for session in self.sessions if session.alive and session.machine is None and not session.paused]

    def expire_old_frames(self) -> None:
        """Make an owner's retention policy expire committed frames."""
        owner = self._pick([one for one in self.owners if one.open and not one.paused])
        if owner is not None and owner.log.committed:
            upto = self.step_rng.randrange(1, owner.log.committed + 1)
            self.count("owner: a low watermark was logged")
            if upto % 3 == 0:
                owner.note(LowWatermark(FLOOR, upto, owner.log_time_us()))
                return
            special = ExpiryRule(f"*-{upto % 2}", self.step_rng.randrange(upto + 1), self.step_rng.choice((0, 0, 1, 2)))
            owner.note(Expiry(EXPIRY, (special, ExpiryRule("session-*", upto)), owner.log_time_us()))

    def _pick(self, those: list[Any]) -> Any:
        return self.step_rng.choice(those) if those else None

    def _later(self, low: int, high: int, action: Any, *arguments: Any) -> None:
        self.at(self.step_rng.randrange(low, high), None, action, *arguments)

    # ------------------------------------------------------------------ network

    def cut_a_link(self) -> None:
        links = [link for process in [*self.sessions, *self.clients] if process.alive for link in process.links]
        if links:
            self.step_rng.choice(links).cut()

    def half_open_link(self) -> None:
        """Make the connecting end lose a connection and reconnect. Its messages on the old connection arrive later."""
        links = [link for one in [*self.owners, *self.clients] for link in one.links if link.ends[0] is one]
        if links:
            self.step_rng.choice(links).leave_half_open()

    def half_open_joiner(self, tries: int = 200) -> None:
        """Like `half_open_link`, on the connection to a joining store."""
        for owner in self.owners:
            if owner.log is not None and owner.log._change is not None and not owner.paused:
                links = [link for link in owner.links if link.ends[0] is owner and link.info.key in owner.log._change.fresh]
                if links:
                    self.count("fault: the connection to a joining store was half open")
                    links[0].leave_half_open()
                    return
        if tries:
            self.again(1, self.half_open_joiner, tries - 1)

    def stall_a_link(self) -> None:
        """Block one direction of a connection for a while. Afterwards the connection resumes or is lost."""
        links = [link for one in [*self.owners, *self.clients] for link in one.links]
        if links:
            link = self.step_rng.choice(links)
            until = self.now + self.step_rng.randrange(20, 400)
            link.stall(self.step_rng.randrange(2), until)
            if self.step_rng.random() < 0.5:
                self.at(until - self.now, None, link.cut)

    def cut_off_a_store(self) -> None:
        process = self._pick([session for session in self.sessions if session.alive])
        if process is not None:
            self._later(20, 300, self.cut_off.discard, self._cut_off(process, self.step_rng.choice(list(self.stores))))

    def _cut_off(self, process: SessionProcess, name: str) -> tuple[str, str]:
        """Keep the process from reaching a store, until the result is removed from `cut_off`."""
        self.cut_off.add((process.name, name))
        for link in list(process.links):
            if link.ends[0] is process and link.info.name == name:
                link.cut()
        return process.name, name

    def flap_a_client(self) -> None:
        """Disconnect and reconnect a client repeatedly."""
        client = self._pick([client for client in self.clients if client.alive])
        if client is not None:
            when = 0
            for _ in range(self.step_rng.randrange(2, 6)):
                self.again(when, self._network_down, client.name)
                when += self.step_rng.randrange(40, 120)
                self.at(when, None, self.client_network.up, client.name)
                when += self.step_rng.randrange(15, 50)

    def _network_down(self, name: str) -> None:
        for client in self.clients:
            if client.name == name:
                self.note("network down", name)
                self.client_network.down(client)

    def stall_a_client(self) -> None:
        """Keep a client connected but without responses. Its messages arrive late or never."""
        client = self._pick([client for client in self.clients if client.alive])
        if client is not None:
            until = self.now + self.step_rng.randrange(50, 700)
            self.note("silence", client.name, until)
            self.client_network.stall(client, until)
            if self.step_rng.random() < 0.5:
                for link in client.links:
                    self.at(until - self.now, None, link.cut)

    def slow_network(self) -> None:
        self.delay_max = 40
        self._later(50, 400, self.normal_network)

    def normal_network(self) -> None:
        self.delay_max = 8

    # ------------------------------------------------------------------ disks

    def crash_a_store(self, name: str = "", torn: float = 0.4) -> None:
        """Crash a store, which loses some or all unsynced data. A torn tail raises its incarnation."""
        store = self.stores[name or self.step_rng.choice(list(self.stores))]
        if not store.alive:
            return
        store.kill()
        disk = store.disk
        disk.entries += store.unsynced[: self.step_rng.randrange(0, len(store.unsynced) + 1)]
        if self.step_rng.random() < torn and self.may_damage(store.name):
            self._raise_incarnation(disk)
        self._later(5, 200, self.start_store, store.name)

    def crash_a_busy_store(self, tries: int = 60) -> None:
        """Like `crash_a_store`, at a moment when the store has unsynced frames or fences."""
        busy = [store for store in self.stores.values() if store.alive and store.unsynced]
        if busy:
            self.crash_a_store(self.step_rng.choice(busy).name)
        elif tries:
            self.again(1, self.crash_a_busy_store, tries - 1)

    def crash_the_source(self, tries: int = 300) -> None:
        """Crash the store whose tail a new owner has chosen, before that tail is committed."""
        for owner in self.owners:
            machine = owner.machine
            if (
                machine is not None
                and owner.log is not None
                and not machine.recovered
                and owner.log.last_index > owner.log.committed
            ):
                source = machine._taking._source
                name = next((link.info.name for key, link in owner.connections.items() if key == source), "")
                if name:
                    self.count("fault: the source of a tail was lost")
                    self.crash_a_store(name)
                    return
        if tries:
            self.again(1, self.crash_the_source, tries - 1)

    def crash_all_stores(self, torn: float = 0.4) -> None:
        for name in self.stores:
            self.crash_a_store(name, torn)

    def tear_all_stores(self) -> None:
        """Simulate a power cut that tears every journal's tail. No synced data is lost, but no store can be certain of that."""
        if not all(self.disks[member.name].uuid == member.store for members in self._ranges() for member in members):
            return  # A store was wiped. With no certain store left, the others would wait for it forever.
        for store in self.stores.values():
            if store.alive:
                store.kill()
                store.disk.entries += store.unsynced[: self.step_rng.randrange(0, len(store.unsynced) + 1)]
                self._raise_incarnation(store.disk)
                self._later(5, 200, self.start_store, store.name)

    def fail_a_sync(self) -> None:
        """Make a store's next `fdatasync` fail, so that its process exits (``sync_failed``)."""
        store = self._pick([store for store in self.stores.values() if store.alive])
        if store is not None:
            store.sync_fails = True

    def sync_failed(self, store: StoreProcess) -> None:
        """Crash the store, because the kernel marked the pages clean and a retry is unsafe. Part of the data may be on disk."""
        self.note("fsync failed", store.name)
        self.count("disk: fsync failed")
        store.kill()
        store.disk.entries += store.unsynced[: self.rng.randrange(0, len(store.unsynced) + 1)]
        self.at(self.rng.randrange(5, 200), None, self.start_store, store.name)

    def fill_a_disk(self) -> None:
        """Fill a store's disk. The store serves reads but refuses writes, until space is freed and it restarts."""
        store = self._pick([store for store in self.stores.values() if store.alive and not store.fills_up])
        if store is not None:
            store.fills_up = True
            self._later(60, 700, self._free_some_room, store)

    def _free_some_room(self, store: StoreProcess) -> None:
        if store.alive:
            store.fills_up = False
            if store.full:
                store.kill()
                self._later(5, 50, self.start_store, store.name)

    def slow_a_disk(self) -> None:
        self.stores[self.step_rng.choice(list(self.stores))].sync_ms = self.step_rng.choice((30, 80, 300))

    def damage_a_store(self) -> None:
        """Damage the tail of a store's journal. The store loses synced, confirmed entries and detects the loss."""
        name = self.step_rng.choice(list(self.stores))
        self._damage(name, len(self.disks[name].entries) - self.step_rng.randrange(1, 8))

    def damage_what_superseded(self) -> None:
        """Like `damage_a_store`, starting at a frame that superseded another, so that the superseded frame reappears."""
        found = {name: at for name, disk in self.disks.items() if (at := _superseding(disk)) >= 0}
        if found:
            name = self.step_rng.choice(list(found))
            self._damage(name, found[name])

    def _damage(self, name: str, at: int) -> None:
        if self.stores[name].alive and self.may_damage(name):
            self.stores[name].kill()
            disk = self.disks[name]
            self.note("damage", name, len(disk.entries) - at)
            del disk.entries[max(0, at) :]
            self._raise_incarnation(disk)
            self._later(5, 100, self.start_store, name)

    def empty_a_store(self) -> None:
        """Wipe a store's directory, so that a new store appears under the old name."""
        name = self.step_rng.choice(list(self.stores))
        if self.stores[name].alive and self.may_damage(name) and self.register.may_lose(name):
            self.stores[name].kill()
            self.note("empty", name)
            self.disks[name] = Disk(f"{name}#{self.now}")
            self._later(5, 100, self.start_store, name)

    def _raise_incarnation(self, disk: Disk) -> None:
        self.note("damaged", disk.uuid)
        self.count("disk: incarnation raised")
        disk.incarnation += 1
        disk.entries.append(INCARNATION)

    def may_damage(self, name: str) -> bool:
        """Return whether every range that is declared or being declared has another replica without data loss."""
        if self.register.value is None:
            return False
        return all(any(m.name != name and self._is_intact(m) for m in members) for members in self._ranges())

    def _ranges(self) -> list[Any]:
        """Return the replicas of each range that is declared or being declared."""
        records = [self.register.value, *self.register.asked]
        logs = [session.log for session in self.owners if session.log is not None]
        ranges = [one.members for record in [*records, *(log.record for log in logs)] if record for one in record.ranges]
        return ranges + [log._change.members for log in logs if log._change is not None]

    def _is_intact(self, member: Any) -> bool:
        disk = self.disks[member.name]
        return (disk.uuid, disk.incarnation) == (member.store, member.incarnation)

    # ------------------------------------------------------------------ processes

    def crash_an_owner(self) -> None:
        self._crash_session(self._pick(self.owners or [session for session in self.sessions if session.alive]))

    def _crash_session(self, process: SessionProcess | None) -> None:
        if process is not None and process.alive:
            process.kill()
            self._later(5, 150, self.restart_session, process.session)

    def restart_session(self, session: str) -> None:
        """Restart an exited SessionActor as a spare, as Ray does."""
        if not self.newest(session).alive:
            self.start_session(session)

    def crash_a_busy_owner(self, tries: int = 60) -> None:
        """Crash an owner while its frames have reached only some stores."""
        busy = [one for one in self.owners if one.log is not None and one.log.last_index > one.log.committed]
        if busy:
            self._crash_session(self.step_rng.choice(busy))
        elif tries:
            self.again(1, self.crash_a_busy_owner, tries - 1)

    def pause_an_owner(self) -> None:
        """Pause an owner so that it is replaced. It resumes believing that it still owns the partition."""
        self._pause(self._pick([one for one in self.owners if not one.paused]), 100, 600)

    def pause_a_changing_owner(self, tries: int = 200) -> None:
        """Like `pause_an_owner`, in the middle of an ensemble change."""
        changing = [one for one in self.owners if not one.paused and one.log is not None and one.log._change is not None]
        if changing:
            self.count("fault: an owner was paused during a change")
            self._pause(self.step_rng.choice(changing), 100, 600)
        elif tries:
            self.again(1, self.pause_a_changing_owner, tries - 1)

    def _pause(self, process: Process | None, low: int, high: int) -> None:
        if process is not None:
            process.paused = True
            self.note("pause", process.name)
            self._later(low, high, self.wake, process)

    @staticmethod
    def wake(process: Process) -> None:
        """Resume the process if it is paused."""
        if process.alive and process.paused:
            process.resume()

    def pause_a_store(self) -> None:
        self._pause(self._pick([store for store in self.stores.values() if store.alive and not store.paused]), 20, 400)

    def pause_a_backfilling_store(self, tries: int = 300) -> None:
        """Pause a store during its backfill until it is replaced, and then make it needed again."""
        for owner in self.owners:
            link = owner.connections.get(owner.log._filling) if owner.log is not None else None
            if link is not None and not self.stores[link.info.name].paused:
                self.count("fault: a store was paused during its backfill")
                store = self.stores[link.info.name]
                others = [one.name for one in owner.log.members if one.name != store.name]
                store.paused = True
                self.note("pause", store.name)
                when = self.step_rng.randrange(230, 400)
                self.at(when + self.step_rng.randrange(0, 10), None, self.wake, store)
                if others:
                    self.at(
                        when - self.step_rng.randrange(0, 40),
                        None,
                        self._crash_later,
                        self.step_rng.choice(others),
                        self.step_rng,
                    )
                return
        if tries:
            self.again(1, self.pause_a_backfilling_store, tries - 1)

    def outlive_a_backfill(self, tries: int = 300) -> None:
        """Make a store leave during its backfill, and join again before the writer learns how far that backfill got.

        A real backfill ends that late if it waits for a slow source.
        """
        for owner in self.owners:
            if owner.log is not None and (link := owner.connections.get(owner.log._filling)) is not None:
                owner.late_backfills.add(number := owner.log._fills)
                self._cut_off(owner, link.info.name)
                self._rejoin(owner, owner.log, link.info, number, None, 800)
                return
        if tries:
            self.again(1, self.outlive_a_backfill, tries - 1)

    def _rejoin(self, owner: SessionProcess, log: Any, store: Any, number: int, left_at: int | None, tries: int) -> None:
        """Keep the store out until it has missed a commit. `left_at` is the last commit when it left the ensemble."""
        if left_at is None and store not in log.members:
            left_at = log.committed
            self._one_more_message()
        elif left_at is not None and log.committed > left_at and (owner.name, store.name) in self.cut_off:
            self.cut_off.discard((owner.name, store.name))
            self._later(50, 200, self.cut_off.discard, self._cut_off(owner, self.step_rng.choice(log.members).name))
        elif left_at is not None and store in log.members:
            self.count("fault: a store has rejoined before the end of its backfill")
            tries = 0
        if tries and owner.alive and owner.log is log:
            self.again(1, self._rejoin, owner, log, store, number, left_at, tries - 1)
        else:
            self.cut_off.discard((owner.name, store.name))
            owner.late_backfills.discard(number)

    def _crash_later(self, name: str, step_rng: Random) -> None:
        self.step_rng = step_rng
        self.crash_a_store(name, torn=0)

    def two_of_one_name(self) -> None:
        """Start a second process with the name of a paused one, as Ray does when it wrongly declares a process dead."""
        process = self._pick([one for one in self.owners if not one.paused])
        if process is not None and len(self.sessions) < PROCESSES_MAX:
            self._pause(process, 100, 600)
            self.start_session(process.session)

    def crash_a_client(self) -> None:
        client = self._pick([client for client in self.clients if client.alive])
        if client is not None:
            client.kill()
            self._later(5, 100, self.start_client, client.name)

    def crash_the_supervisor(self) -> None:
        if self.supervisor.alive:
            self.supervisor.kill()
            self._later(5, 200, self.start_supervisor)

    def crash_everything(self) -> None:
        self.crash_all_stores()
        for session in self.sessions:
            self._crash_session(session)

    def zombie_dance(self) -> None:
        """Run the worst-case pause scenario.

        An owner is paused. Its successor is paused right after the takeover. All stores crash. Then the first owner resumes,
        followed by the second.
        """
        first = [one for one in self.owners if one.open and not one.paused]
        if not first or len(self.sessions) >= PROCESSES_MAX:
            return
        first[-1].paused = True
        for store in self.stores.values():
            store.sync_ms = 60
        second = self._pick(self.spares) or self.start_session(first[-1].session)
        second.take()
        self._when_open(first[-1], second, 400)

    def _when_open(self, first: SessionProcess, second: SessionProcess, tries: int) -> None:
        if second.alive and second.open:
            self.note("pause", first.name, second.name)
            second.paused = True
            if self.step_rng.random() < 0.7:
                self.crash_all_stores(torn=0)
            when = self.step_rng.randrange(40, 250)
            self.at(when, None, self.wake, first)
            self.at(when + self.step_rng.randrange(100, 300), None, self.wake, second)
        elif tries and second.alive:
            self.again(1, self._when_open, first, second, tries - 1)
        else:
            self.wake(first)

    def jump_a_clock(self) -> None:
        """Offset the wall clock of one store's machine or of all machines, briefly or permanently."""
        machines = self.step_rng.choice(([self.step_rng.choice(list(self.stores))], list(self.stores)))
        by_ms = self.step_rng.choice((-50_000, -300, 300, 3_600_000))
        for machine in machines:
            self.wrong_ms[machine] = self.wrong_ms.get(machine, 0) + by_ms
        if self.step_rng.random() < 0.6:
            self._later(10, CLOCK_RIGHT_AGAIN_MS, self._correct_clocks, machines, by_ms)

    def _correct_clocks(self, machines: list[str], by_ms: int) -> None:
        for machine in machines:
            self.wrong_ms[machine] -= by_ms

    # ------------------------------------------------------------------ control and operators

    def stall_the_register(self) -> None:
        self.register.stalled_until = self.now + self.step_rng.randrange(50, 500)

    def cut_off_the_register(self) -> None:
        process = self._pick(self.owners)
        if process is not None:
            self.register.cut_off.add(process.name)
            self._later(50, 500, self.register.cut_off.discard, process.name)

    def order_another_writer(self) -> None:
        """Order a spare to take over from a healthy owner, as a second, mistaken Supervisor would."""
        spare = self._pick(self.spares)
        if spare is not None:
            self.note("wrong order", spare.name)
            spare.take()

    def order_without_liveness_check(self, tries: int = 60) -> None:
        """Like `order_another_writer`, while frames are queued for slow disks and spares skip the owner's liveness check."""
        busy = [one for one in self.owners if one.log is not None and one.log.last_index > one.log.committed]
        spare = self._pick(self.spares)
        if busy and spare is not None:
            slow = self.step_rng.choice((15, 30, 60))
            for store in self.stores.values():
                store.sync_ms = slow
            self.skip_liveness_chance = 1.0
            self._later(50, 200, self._restore_liveness_check)
            for k in range(30):
                self.again(4 * k, self._one_more_message)
            if self.step_rng.random() < 0.3:
                self.again(self.step_rng.randrange(20, 120), self.crash_a_busy_store)
            self.note("order without liveness check", spare.name)
            spare.take()
        elif tries:
            self.again(1, self.order_without_liveness_check, tries - 1)

    def _one_more_message(self) -> None:
        client = self._pick([client for client in self.clients if client.alive])
        if client is not None:
            client.enqueue(self.step_rng)

    def _restore_liveness_check(self) -> None:
        self.skip_liveness_chance = 0.0

    def order_two_together(self) -> None:
        for one in self.owners:
            if not one.paused:
                self._crash_session(one)
        for spare in self.spares[:2]:
            spare.take()

    def move_the_partition(self) -> None:
        """Move the partition as an operator would: order a spare to take over, and stop the owner at about the same time."""
        owner, spare = self._pick(self.owners), self._pick(self.spares)
        if owner is not None and spare is not None:
            self._later(0, 30, spare.take)
            self._later(0, 30, self._crash_session, owner)

    def take_out_a_store(self) -> None:
        """Stop a store for long enough that it is replaced, and then restart it."""
        store = self._pick([store for store in self.stores.values() if store.alive])
        if store is not None and sum(one.alive for one in self.stores.values()) > len(self.stores) - 2:
            store.kill()
            store.disk.entries += store.unsynced
            self._later(200, 700, self.start_store, store.name)

    def change_copies(self) -> None:
        """Change the desired number of copies. Each process learns of the change at a different time."""
        least = self.step_rng.choice((2, 3))
        self.options = self.options._replace(min_copies=least, copies=self.step_rng.randrange(least, len(self.stores) + 1))
        for session in self.sessions:
            self._later(0, 100, session.hear_of_options)

    # ------------------------------------------------------------------

    def again(self, delay: int, action: Any, *arguments: Any) -> None:
        """Retry `action` in `delay` ms with the same random generator, unless the fault phase is over."""
        step_rng = self.step_rng

        def later() -> None:
            if not self.calm:
                self.step_rng = step_rng
                action(*arguments)

        self.at(delay, None, later)


def _superseding(disk: Disk) -> int:
    """Return the position of the journal's first frame that superseded another, or -1 if there is none."""
    seen: dict[bytes, Any] = {}
    for at, entry in enumerate(disk.entries):
        if isinstance(entry, bytes):
            head = entry[64:] if entry[6] == 32 else entry  # A compacted frame has the original header after its own.
            if seen.setdefault(head[28:36], head[60:64]) != head[60:64]:
                return at
    return -1

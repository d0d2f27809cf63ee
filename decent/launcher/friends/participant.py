"""Runs one machine of an invited run: takes a place, chooses the model to continue with (see
`succession`), and trains. If another machine brings a newer model, it starts again."""

from __future__ import annotations

import hashlib
import socket
import sys
import time
import uuid
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec.structs import replace

from decent.config import Config
from decent.errors import ConfigError, InputError
from decent.files import digests
from decent.files.machines import Member, read_machines
from decent.files.records import Outcome, Status
from decent.files.run_folder import RunFolder
from decent.files.writing import folder_lock, write_atomic, write_secret, write_stored
from decent.launcher import outcomes, supervisor
from decent.launcher.agreement import Agreement
from decent.launcher.friends import folders, places, succession
from decent.launcher.friends.control import GenerationControl
from decent.launcher.friends.entrance import Entrance
from decent.launcher.friends.invitation import Code, Offer
from decent.launcher.friends.join import OFFER
from decent.launcher.friends.nearby import Reception, announced_servers
from decent.launcher.friends.removal import Removals
from decent.launcher.mirror import Mirror
from decent.launcher.rendezvous import outer_address
from decent.launcher.resume import Run, read_run_file
from decent.launcher.roster import OwnMachine, Roster
from decent.launcher.servers import Place, places_in
from decent.launcher.share import check_first_training, with_reachable_host
from decent.launcher.worker_process import STARTING
from decent.runtime.shared.checkpoint_files import Checkpoints
from decent.runtime.shared.contacts import Contact, Contacts
from decent.system.sockets import LOOPBACK
from decent.transport.local_network import LocalNetwork

CHECKPOINT_S = 60.0
"""between two checkpoints, unless the configuration says otherwise"""
GATHER_S = 5.0
"""how long a machine that returns looks for others before it trains without them"""
POLL_S = 0.1
MOST_ADDRESSES = 10
"""in the code that a friend passes on"""
FIRST_MODEL = "first model"
"""the name of the document that describes the model at the start (see `common_start`)"""


@dataclass(frozen=True)
class Participant:
    """A machine of the run with this `code` and `offer`. It `invites`, or it has joined.

    The script has the `arguments` on all machines, and further ones on some. Training from scratch
    begins when `wait_for` other machines are ready.
    """

    code: Code
    offer: Offer
    entrance: Entrance
    network: LocalNetwork
    arguments: Sequence[str] = ()
    invites: bool = False
    wait_for: int = 0
    interface: str | None = None
    machines: Sequence[Member] = ()
    servers: Sequence[Place] = ()
    """machines and servers that have been found already"""
    earlier: Path | None = None
    """another folder in which this machine took part before"""

    @property
    def line(self) -> Code:
        """The code with which others join through this machine."""
        if self.offer.has_relay:
            return self.code
        others = () if self.invites else self.code.addresses
        addresses = [*dict.fromkeys([*self.entrance.addresses, *others])]
        return replace(self.code, addresses=tuple(addresses[:MOST_ADDRESSES]))

    def launch(
        self, config: Config, out: Path, *, on_status: supervisor.OnStatus = lambda statuses: None
    ) -> Outcome:
        """Take part in the run, in the folder `out`. Return the outcome of all machines.

        Raises ConfigError if there is no place or no model to begin with, or the run has ended;
        RuntimeFault if this machine is removed from it.
        """
        if config.runtime.checkpoint_s is None:
            config = replace(config, runtime=replace(config.runtime, checkpoint_s=CHECKPOINT_S))
        out.mkdir(parents=True, exist_ok=True)
        with folder_lock(out), ExitStack() as stack:
            if self.earlier is not None:
                folders.copy_state(self.earlier, out)
            title = config.script.name or config.task.name.rpartition(":")[2]
            reception = stack.enter_context(closing(Reception(self.network, title, out)))
            visit = _Visit(self, config, out, reception, on_status)
            stack.callback(visit.mirror.close, "free")
            return visit.train()


class _Visit:
    """The time from the start of a participant's command to its end."""

    def __init__(
        self,
        participant: Participant,
        config: Config,
        out: Path,
        reception: Reception,
        on_status: supervisor.OnStatus,
    ) -> None:
        self._participant = participant
        self._config = config
        self._out = out
        self._files = RunFolder(out)
        self._reception = reception
        self._on_status = on_status
        self._workers = config.make_topology().n
        self._group_size = 1 if config.apart else self._workers
        self._last_run = ""  # the generation in which this machine took part before
        with suppress(OSError, InputError):
            self._last_run = read_run_file(out).name
        self._line = ""  # as it is in the folder
        self._agreement: Agreement | None = None
        self._began_s = time.perf_counter()
        self._has_finished = False  # early, for the sake of the others

        code = participant.code
        known = read_machines(out)
        own = OwnMachine(config, folders.own_machine(out), f"{_machine_tag(code)}-")
        self._own = own.member
        self._own.server = participant.entrance.server.id
        if participant.invites:
            self._own.workers = [*range(participant.offer.workers)]
        self._roster = Roster(known, config.runtime.dead_s)
        for member in participant.machines:
            if member.id != self._own.id:
                self._roster.hear(member, is_new=False)
        unpublished = [self._files.worker(0).checkpoint_list.name]  # each machine resumes alone
        self.mirror = Mirror(code.name, code.token, out, own, self._roster, True, unpublished)
        self._removals = Removals(out, self._own, self._roster)

    def train(self) -> Outcome:
        """Train until the run ends here, and return its outcome."""
        self._connect()
        while True:
            run = self._find_start()
            control = self._control_for(run)
            outcome = supervisor.launch(
                self._reachable_config(),
                self._out,
                on_status=self._watch,
                resume=run,
                here=self._own.workers,
                control=None if self._config.apart else control,
            )
            self._last_run = run.name
            self._removals.check_own()
            if not control.reason or outcome["signal"]:
                break
            _tell(f"{control.reason}, so the script was stopped, and starts again")
            self.mirror.own.end("waiting")
        self.mirror.own.end_with(outcome)
        if self._files.merged.exists() and not self._config.runtime.checkpoint_every:
            self._discard_checkpoints()
        least = self._config.runtime.min_workers or self._workers
        return outcomes.of_all_machines(outcome, self._out, self.mirror, self._workers, least)

    def _connect(self) -> None:
        """Publish the offer, and begin to exchange messages with all servers that are known."""
        participant = self._participant
        servers = self.mirror.servers
        servers.run = participant.code.name
        write_stored(self._files.offer, msgspec.to_builtins(participant.offer))
        offer = msgspec.json.encode(participant.offer).decode()
        self._own.documents[OFFER] = servers.add_document(offer)
        self._poll()
        self.mirror.start()
        own = (LOOPBACK, participant.entrance.server.port)
        is_own_code = participant.invites and not participant.offer.has_relay
        others = [] if is_own_code else places_in(participant.code.addresses)
        servers.exchange(servers.link_to(own))
        for place in (own, *participant.servers, *others):
            servers.keep_in_touch(place)

    def _poll(self) -> None:
        """Do what is due at any time."""
        participant = self._participant
        servers = self.mirror.servers
        self._own.addresses = participant.entrance.addresses
        self._own.forwards_port = participant.entrance.mapping is not None
        if str(participant.line) != self._line:  # the router's address may change
            self._line = str(participant.line)
            write_secret(self._files.invitation, f"{self._line}\n".encode())
        first_model = self._files.worker(0).first_model
        if FIRST_MODEL not in self._own.documents and self._own.run and first_model.is_file():
            self._own.documents[FIRST_MODEL] = servers.add_document(first_model.read_text("utf-8"))
        for place in announced_servers(participant.network, participant.code):
            servers.keep_in_touch(place)
        self._reception.poll(participant.line)
        self._removals.poll()

    # before the workers start

    def _find_start(self) -> Run:
        """Wait until this machine can lead or follow, and return the run that its workers get."""
        own = self._own
        stored = self._leave_generation()
        is_new_run = self._participant.invites and not self._last_run
        gathered_s = time.perf_counter() + (0.0 if is_new_run else GATHER_S)
        told = None
        while True:
            self._poll()
            present = self._roster.present
            has_gathered = time.perf_counter() >= gathered_s
            if has_gathered or succession.trainers(present):
                self._check_may_join(present)
                if not self.mirror.servers.workers:
                    stored = self._take_place(stored)
                leader = succession.choose_leader(own, self._last_run, present)
                if leader is own or self._config.apart:
                    return self._lead(stored)
                if leader is not None and leader.run and leader.state in ("ready", "training"):
                    return self._follow(leader)
                if leader is None and not present and has_gathered:
                    raise ConfigError(
                        "no machine of this run trains at the moment, and this one has no model",
                        remedy="try again when one has returned",
                    )
                if leader is not None and leader.id != told:
                    told = leader.id
                    _tell(f"waiting until {leader.name}, which has the model, has started")
            time.sleep(POLL_S)

    def _leave_generation(self) -> folders.Stored:
        """Remove what the workers of an earlier generation have published, and return what this
        machine could lead with."""
        own = self._own
        stored = folders.stored_model(self._out, own.workers, self._group_size)
        for damage in stored.damaged:
            _tell(f"warning: {damage}. It is not used")
        with self.mirror.changing_run():
            own.run = ""
            own.state = "waiting"
            own.model_step = stored.step
            if stored.step is None and self._participant.invites:
                own.model_step = 0
            for worker in self._files.existing_workers():
                kept = [worker.first_model, *([worker.terms] if worker.me in own.workers else [])]
                for path in {*worker.published, worker.finish} - {*kept}:
                    digests.remove_with_digest(path)
            if places.is_displaced(self.mirror.servers):
                self.mirror.servers.workers = ()
        return stored

    def _check_may_join(self, present: Sequence[Member]) -> None:
        self._removals.check_own()
        reason = succession.reason_of_end(self._roster.others, present)
        if reason and not self._config.apart:
            raise ConfigError(reason, remedy="it is too late to join: ask for a copy")

    def _take_place(self, stored: folders.Stored) -> folders.Stored:
        """Claim workers for this machine. Return what it can lead with at that place."""
        own = self._own
        before = own.workers
        if self._participant.invites:
            own.workers = places.claim_own_workers(self.mirror)
        else:
            for_friends = range(self._participant.offer.workers, self._workers)
            own.workers = places.claim_free_place(self.mirror, for_friends)
        if own.workers != before and before:
            training = succession.trainers(self._roster.present)
            if stored.spans and all(succession.is_newer(own, each) for each in training):
                own.workers = before
                raise ConfigError(
                    f"this machine has the newest model (step {stored.step}), but another one has "
                    f"its place, worker {before[0]}",
                    remedy="ask that one to stop, and to join again after you",
                )
            folders.set_aside(self._out, before[0])
            stored = folders.Stored({}, None, ())
            own.model_step = None
        own.name = places.unique_name(own.name, self._roster.others)
        script = replace(self._config.script, arguments=tuple(self._participant.arguments))
        self._agreement = Agreement(
            replace(self._config, script=script), self._out, own.workers, warns=False
        )
        self._agreement.publish()
        port = self._participant.entrance.server.port
        self._reception.announce(self._participant.code, own, port)
        return stored

    def _lead(self, stored: folders.Stored) -> Run:
        """Begin a generation with this machine's checkpoints, or from scratch."""
        own = self._own
        others = self._roster.others
        run = replace(Run.new(self._config, self._out), spans=stored.spans)
        known = [name for name in (self._last_run, *(each.run for each in others)) if name]
        name = run.id
        if known:
            id = known[0].partition("+")[0]
            name = succession.next_name(id, known, own.workers[0], self._workers)
        if not self._config.apart and known:
            self._tell_start(stored)
        if not stored.spans:
            self._discard_checkpoints()
            self._files.worker(0).first_model.unlink(missing_ok=True)
            own.documents.pop(FIRST_MODEL, None)
        return self._enter(run, name)

    def _tell_start(self, stored: folders.Stored) -> None:
        start = f"from step {stored.step}" if stored.spans else "from the start"
        _tell(f"the run continues {start} on this machine")
        others = [each for each in self._roster.others if each.state != "removed"]
        newest = max(others, key=lambda each: each.step, default=None)
        if newest is not None and newest.step > (stored.step or 0) + succession.FEW_STEPS:
            _tell(
                f"{newest.name} got to step {newest.step}. If it returns with a newer model, the "
                "run continues from that"
            )

    def _follow(self, leader: Member) -> Run:
        """Join the generation of a machine that has a model."""
        own = self._own
        first_model = self.mirror.servers.fetch_document(leader.documents.get(FIRST_MODEL, ""))
        if first_model is not None:
            write_atomic(self._files.worker(0).first_model, first_model.encode())
        own.model_step = None
        run = replace(Run.new(self._config, self._out), returning=tuple(own.workers))
        run = self._enter(run, leader.run)
        check_first_training(self._out, self._workers)
        for worker in own.workers:  # its epoch has to be higher than that of the place's last one
            contact = self.mirror.last_files_of(worker).get(self._files.worker(0).contact.name)
            with suppress(msgspec.DecodeError):
                epoch = msgspec.json.decode(contact or "", type=Contact).epoch
                Contacts(self._out).publish(worker, Contact(epoch=epoch))
        return run

    def _enter(self, run: Run, name: str) -> Run:
        with self.mirror.changing_run():
            self._own.run = name
            self._own.state = "starting"
        return run.named(name)

    def _control_for(self, run: Run) -> GenerationControl:
        """Return the control for the workers. Only a run from scratch waits for friends to come,
        and only one that continues for those that are still starting."""
        awaited = 0 if run.spans or run.returning else self._participant.wait_for
        if awaited:
            noun = "machine has" if awaited == 1 else "machines have"
            _tell(f"training begins when {awaited} other {noun} joined")
        patience_s = self._config.runtime.start_s if run.resumed else 0.0
        return GenerationControl(self.mirror, awaited, patience_s, self._removals.has_removed_own)

    def _reachable_config(self) -> Config:
        """Return the configuration with the address at which this machine's workers listen."""
        participant = self._participant
        links = self.mirror.servers.in_use
        reached = [link.place[0] for link in links if link.server != self._own.server]
        if participant.offer.has_relay:
            reached.append(places_in(participant.code.addresses)[0][0])
        own = [outer_address(), *(each.host for each in participant.entrance.own)]
        hosts = [host for host in (*reached, *own) if host]
        other = min(hosts, key=lambda host: ":" in host, default=LOOPBACK)  # IPv4 if possible
        return with_reachable_host(self._config, participant.interface, other)

    def _discard_checkpoints(self) -> None:
        for worker in self._own.workers:
            Checkpoints(self._out, worker, self._group_size).discard(after=-1)

    # while they run

    def _watch(self, statuses: list[Status]) -> None:
        if self._agreement is not None and any(each["state"] in STARTING for each in statuses):
            self._agreement.check()
            self._agreement.tell_missing()
        self.mirror.update(statuses)
        with suppress(OSError):  # a full disk does not end the training
            self._poll()
            self._finish_if_late(statuses[0])
        self._on_status(statuses)

    def _finish_if_late(self, status: Status) -> None:
        """End the training if the others would wait long for this machine, as `decent finish` does.
        That only happens to a loop that cannot skip steps."""
        method = status.get("method")
        planned = status.get("steps")
        if self._has_finished or not (method and planned):
            return
        trained_s = time.perf_counter() - self._began_s
        is_late = succession.keeps_others_waiting(
            self._own, planned, self._roster.present, trained_s
        )
        if is_late and self._config.shares_progress_with(method["averaging"]):
            self._has_finished = True
            _tell("the others have made all steps, so this machine does not make the rest of them")
            self._files.worker(status["worker"]).finish.touch()


def _machine_tag(code: Code) -> str:
    """Return a word that tells this computer from others, whatever the folder. It means nothing
    outside the run."""
    computer = f"{code.token} {socket.gethostname()} {uuid.getnode()}"
    return hashlib.sha256(computer.encode()).hexdigest()[:8]


def _tell(text: str) -> None:
    print(f"decent: {text}", file=sys.stderr, flush=True)

"""Run a worker's jobs on its parameters and references (see `decent.worker.jobs`)."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from decent.model.device_copies import HasArrived
from decent.store.encoding import Encoding
from decent.store.feedback import Feedback
from decent.store.parameters import Parameters
from decent.store.reference import Reference
from decent.store.updates import Update, kind_of
from decent.store.workspace import HOST, ROW, workspace_on
from decent.worker import jobs
from decent.worker.codes.vectors import LARGEST, UNIT, sample_stride
from decent.worker.jobs import Numbered, Observe, Term
from decent.worker.slots import Array
from decent.worker.wire.messages import checksum


class Results(NamedTuple):
    """The results of some jobs, by number. Any thread may `take` them once they have arrived."""

    has_arrived: HasArrived
    take: Callable[[], dict[int, Any]]


type Deliver = Callable[[Results], None]


class ModelStore:
    """Holds the references of one worker, next to its `parameters`.

    Call `change` with the new jobs, and then `look` for those that want the latest parameters.
    """

    def __init__(self, parameters: Parameters) -> None:
        self.parameters = parameters
        self.references: dict[int, Reference] = {}
        self.device_for: Callable[[int], torch.device] = lambda nbytes: HOST
        """Returns the device on which a new reference of so many bytes is to be."""
        self.rate_factor = 1.0
        self.residual: jobs.SetResidual | None = None
        self._looking: list[Numbered] = []
        self._terms = defaultdict[int, dict[int, list[Term]]](dict)  # by reference and piece
        self._added: Tensor | None = None  # by all jobs to the sample, once one was asked for

    @classmethod
    def of_array(cls, vector: Array) -> ModelStore:
        return cls(Parameters.of_array(vector))

    def run_now(self, numbered: Sequence[Numbered], step: int, observe: Observe) -> dict[int, Any]:
        """Run jobs on the CPU, and return their results."""
        found: dict[int, Any] = {}
        self.parameters.observe = observe
        self.change(numbered, lambda results: found.update(results.take()))
        self.look(step, False, lambda results: found.update(results.take()))
        return found

    # jobs that run in their order

    def change(self, numbered: Iterable[Numbered], deliver: Deliver) -> None:
        """Run the jobs that change something, and keep the others for `look`."""
        ordered = []
        for number, job in numbered:
            if isinstance(job, jobs.Encode | jobs.Read | jobs.Sample):
                self._looking.append((number, job))
            elif type(job) is not jobs.Job:
                ordered.append((number, job))
        if not ordered:
            return
        with _own_modes(), self._counting_changes():
            for number, job in ordered:
                if not isinstance(job, jobs.Apply | jobs.Add | jobs.SetRateFactor):
                    self._add_terms()
                result = self._run(job)
                if result is not None:
                    deliver(_at_hand({number: result}))
            self._add_terms()

    def _run(self, job: jobs.Job) -> Any:
        match job:
            case jobs.Apply() if job.reference in self.references:
                self._collect(job)
            case jobs.Create():
                return self._create(job)
            case jobs.Free(number):
                reference = self.references.pop(number)
                for piece in [*reference.feedback]:
                    self._return_feedback(reference, piece)
            case jobs.Load(number) if number in self.references:
                self._load(self.references[number])
            case jobs.ReadIntegers(number, piece):
                integers = self.references[number].integers(range(piece, piece + 1))
                return integers.to(HOST, copy=True).numpy()
            case jobs.AddIntegers(number, piece, start, integers):
                self._add_integers(self.references[number], piece, start, integers)
            case jobs.ReadFeedback(number):
                feedback = self.references[number].feedback if number in self.references else {}
                return [[piece, *each.state()] for piece, each in feedback.items()]
            case jobs.WriteFeedback(number, piece, fields):
                reference = self.references[number]
                reference.feedback[piece] = Feedback.restored(fields, reference.workspace.device)
            case jobs.Add(start, values):
                self.parameters.add(start, self._beside_parameters(values))
            case jobs.Write(start, values):
                self.parameters.write(start, self._beside_parameters(values))
            case jobs.SetRateFactor(factor):
                self.rate_factor = factor
            case jobs.SetResidual():
                self.residual = job
        return None

    def _beside_parameters(self, values: Array) -> Tensor:
        return torch.from_numpy(values).to(self.parameters.device)

    def _create(self, job: jobs.Create) -> list[tuple[int, float]] | None:
        self.references.pop(job.reference, None)
        device = self.device_for(4 * self.parameters.size)
        reference = self.references[job.reference] = Reference(job.spans, device)
        if not job.from_parameters:
            return None
        found = []
        for piece, span in enumerate(job.spans):
            values = self._read(span)
            largest = float(np.abs(values).max())
            integers = np.zeros(0, np.int64)
            if largest < LARGEST:
                integers = np.rint(values / UNIT).astype(np.int64 if largest > 7 else np.int32)
                self._add_integers(reference, piece, 0, integers)
            found.append((checksum(integers), largest))
        return found

    def _add_integers(self, reference: Reference, piece: int, start: int, integers: Array) -> None:
        reference.make_room(piece, max(int(integers.max()), -int(integers.min())))
        target = reference.integers(range(piece, piece + 1))[start : start + len(integers)]
        target += torch.from_numpy(np.require(integers, requirements="W")).to(target.device)

    def _load(self, reference: Reference) -> None:
        reference.held.clear()
        reference.feedback.clear()
        for piece, span in enumerate(reference.spans):
            integers = reference.integers(range(piece, piece + 1))
            values = reference.workspace.scratch(0, len(integers), self.parameters.dtype)
            self.parameters.write(span.start, values.copy_(integers).mul_(UNIT))

    # updates

    def _collect(self, job: jobs.Apply) -> None:
        """Keep a job's terms, so that one pass adds all that a piece gets."""
        reference = self.references[job.reference]
        terms = self._terms[job.reference].setdefault(job.piece, [])
        for term in job.terms:
            made_by = getattr(term.vector, "made_by", 0)
            same = [
                k for k, each in enumerate(terms) if getattr(each.vector, "made_by", 0) == made_by
            ]
            if made_by and same and not term.multiple:  # an own update that was held
                terms[same[0]] = terms[same[0]]._replace(factor=terms[same[0]].factor + term.factor)
            else:
                terms.append(term)
        if job.held is not None:
            reference.held[job.piece] = job.held

    def _add_terms(self) -> None:
        while self._terms:
            number, terms = self._terms.popitem()
            reference = self.references[number]
            terms = {piece: own for piece, own in terms.items() if own}
            for piece, own in terms.items():
                largest = sum(abs(each.multiple) * each.vector.largest + 1 for each in own)
                reference.make_room(piece, round(largest))
                if piece in reference.feedback:
                    terms[piece] = self._pass_through_feedback(reference, piece, own)
            kinds = {piece: kind_of(own) for piece, own in terms.items()}
            for pieces in _batches(reference, kinds):
                own_terms = [terms[each] for each in pieces]
                may_tile = self.parameters.may_be_tiled
                Update(reference, pieces, own_terms, may_tile).apply(self.parameters)

    def _pass_through_feedback(
        self, reference: Reference, piece: int, terms: list[Term]
    ) -> list[Term]:
        """Take what was sent out of the feedback, and let the parameters look ahead.

        Return the terms with what the parameters get for both.
        """
        feedback = reference.feedback[piece]
        if feedback.is_offset_used:
            feedback.is_offset_used = False
            self.parameters.add(reference.spans[piece].start, feedback.offset)
            feedback.offset.zero_()
        sent = [each.sent for each in terms]
        follows = [each.multiple if each.factor or each.sent else 0.0 for each in terms]
        ahead = [UNIT * feedback.look_ahead * each for each in follows]
        for buffer, factors in (feedback.unsent, sent), (feedback.offset, ahead):
            moved = [Term(t.vector, 0.0, f) for t, f in zip(terms, factors, strict=True) if f]
            if moved:
                update = Update(reference, range(piece, piece + 1), [moved], may_tile=False)
                values = update.change_of_parameters(0, update.size, buffer.dtype)
                buffer.sub_(values, alpha=UNIT)
        changes = zip(terms, sent, ahead, strict=True)
        return [term._replace(factor=term.factor + one + other) for term, one, other in changes]

    def _return_feedback(self, reference: Reference, piece: int) -> None:
        feedback = reference.feedback.pop(piece)
        self.parameters.add(reference.spans[piece].start, feedback.unsent.add_(feedback.offset))

    # jobs that want the latest parameters

    def look(self, step: int, has_script_written: bool, deliver: Deliver) -> None:
        """Run the jobs that `change` has kept. The parameters have the steps up to `step`.

        What a script has written to them is no step, so it is never set aside.
        """
        looking, self._looking = self._looking, []
        encodes = defaultdict[int, list[tuple[int, jobs.Encode]]](list)
        if not looking:
            return
        with _own_modes():
            for number, job in looking:
                if isinstance(job, jobs.Sample):
                    deliver(self._sample(number))
                    continue
                if isinstance(job, jobs.Read):
                    deliver(_at_hand({number: self._read(job.span)}))
                elif isinstance(job, jobs.Encode) and job.reference in self.references:
                    own = replace(job, set_aside=None) if has_script_written else job
                    encodes[job.reference].append((number, own))
            for number, own_jobs in encodes.items():
                self._encode(self.references[number], own_jobs, step, deliver)

    def _encode(
        self,
        reference: Reference,
        waiting: list[tuple[int, jobs.Encode]],
        step: int,
        deliver: Deliver,
    ) -> None:
        while waiting:  # a piece may have several jobs
            by_piece = {job.piece: (number, job) for number, job in reversed(waiting)}
            waiting = [each for each in waiting if by_piece[each[1].piece][0] != each[0]]
            kinds: dict[int, object] = {}
            for piece, (_, job) in by_piece.items():
                kinds[piece] = job.code, kind_of(reference.held.get(piece, ()))
                if job.set_aside is not None:
                    kinds[piece] = piece  # so that it is alone
                elif piece in reference.feedback:
                    self._return_feedback(reference, piece)
            for pieces in _batches(reference, kinds):
                own_jobs = [by_piece[each] for each in pieces]
                download, take = Encoding(reference, self.parameters, pieces, own_jobs).run(step)
                deliver(Results(download.has_arrived, take))

    def _read(self, span: slice) -> Array:
        """Return a copy of some parameters. On a GPU, this waits for all that is queued."""
        parameters = self.parameters
        out = torch.empty(span.stop - span.start, dtype=parameters.dtype, device=parameters.device)
        values = parameters.read(span.start, out)
        return values.to(HOST, copy=values is not out).numpy()

    def _sampled(self) -> Tensor:
        return self.parameters.sample(sample_stride(self.parameters.size, jobs.SAMPLED_PARAMETERS))

    def _sample(self, number: int) -> Results:
        values = self._sampled()
        if self._added is None:
            self._added = torch.zeros_like(values, dtype=torch.float64, device=HOST)
        self._added = self._added.to(values.device)
        download = workspace_on(values.device).download([values, self._added])
        return Results(download.has_arrived, lambda: {number: tuple(download.arrays())})

    @contextmanager
    def _counting_changes(self) -> Iterator[None]:
        if self._added is None:
            yield
            return
        before = self._sampled()
        yield
        self._added = self._added.to(before.device) + self._sampled() - before


def _at_hand(results: dict[int, Any]) -> Results:
    return Results(lambda: True, lambda: results)


def _batches(reference: Reference, kinds: dict[int, Any]) -> Iterator[range]:
    """Yield the pieces that have a kind, with neighbours of the same kind together."""
    batch = range(0)
    for piece in sorted(kinds):
        joins = (
            len(batch) > 0
            and piece == batch.stop
            and kinds[piece] == kinds[batch.start]
            and not (reference.is_wide(piece) or reference.is_wide(batch.start))
            and not reference.size_of(piece - 1) % ROW
            and reference.spans[piece].stop - reference.spans[batch.start].start
            <= reference.workspace.bucket
        )
        if batch and not joins:
            yield batch
        batch = range(batch.start if joins else piece, piece + 1)
    if batch:
        yield batch


@contextmanager
def _own_modes() -> Iterator[None]:
    """Leave the modes in which a script may be. Autocast leaves products with `out` alone."""
    with torch.inference_mode(False), torch.no_grad():
        yield

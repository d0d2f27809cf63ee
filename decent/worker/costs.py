"""The processor time of the default method, and the threads that a driver lends it."""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from decent.worker.slots import Array


class WorkCosts(NamedTuple):
    """The seconds that each kind of work takes for one value.

    A real worker measures them. The defaults are for simulations and forecasts.
    """

    scan_s: float = 6e-9
    """to look for the largest changes, for each value of the model"""
    sparse_s: float = 50e-9
    """to send or receive one value of a sparse update"""
    send_s: float = 1.5e-9
    """to make a dense update"""
    receive_s: float = 1.5e-9
    """to apply a dense update of a peer"""
    factors_s: float = 4e-9
    """for an exchange of gossip in factors of the lowest rank"""
    factor_bit_s: float = 30e-9
    """and for each bit that these take for a value"""

    def in_factors_s(self, bits: float) -> float:
        """Return the time of an exchange in factors with so many `bits` for each value."""
        return self.factors_s + bits * self.factor_bit_s

    def one_bit_s(self, is_dense: bool, peers: int) -> float:
        """Return the time to send one bit, and to receive one from so many `peers`."""
        if is_dense:
            return self.send_s + peers * self.receive_s
        return self.scan_s + (1 + peers) * self.sparse_s / 6  # a sent value takes six bits


class RunLoop(Protocol):
    """Runs a loop of `kernels` over so many `groups`, and adds up what its parts return."""

    def __call__[Sum: (float, Array)](
        self, loop: Callable[..., Sum], groups: int, *arguments: Any
    ) -> Sum: ...


def run_here[Sum: (float, Array)](loop: Callable[..., Sum], groups: int, *arguments: Any) -> Sum:
    """Run a loop of `kernels` in the calling thread."""
    return loop(0, groups, *arguments)

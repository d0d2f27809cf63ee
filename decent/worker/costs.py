"""The time that the codes take on a device."""

from typing import NamedTuple

HOST_BIT_S = 8e-9
"""The part of `WorkCosts.factor_bit_s` in which the host rounds and compresses the factors."""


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

    @classmethod
    def measured(cls, send_s: float, receive_s: float) -> WorkCosts:
        """Return the costs on a device that needs these times for signs.

        Its other work is taken to be faster or slower alike, but the host finishes the factors.
        """
        usual = cls()
        speed = (send_s + receive_s) / (usual.send_s + usual.receive_s)
        bit_s = HOST_BIT_S + speed * (usual.factor_bit_s - HOST_BIT_S)
        scan_s = speed * usual.scan_s
        return cls(scan_s, usual.sparse_s, send_s, receive_s, speed * usual.factors_s, bit_s)

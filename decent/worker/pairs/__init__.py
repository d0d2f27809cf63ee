"""The exchange between two workers: its protocol, and the mixing of values.

    initiator i                                responder j
      snapshot m_i[c]   ── Request(seq, c) ──▶   at once: Δ = m_i − m_j[c]; slots += b·Δ
      slots −= b·Δ      ◀── Reply ──             keeps Δ until the exchange is settled

- The sum over all workers stays. Both ends use the same Δ and the same b (the request contains it),
  and changes are *added*. So Σᵢ stateᵢ is unchanged for every slot, whatever happened to either
  state in the meantime. No lock is held across the network. With a lossy codec, both ends use the
  same two decoded vectors.
- Repeats are harmless. (edge, epoch, seq, chunk) identifies a request. A repeated request is
  answered from memory and changes nothing.
- Nothing waits. Contacts that fall due while the edge is busy are skipped and counted, except with
  DADAO (`worker/contacts/ratio.py`).
- No silent loss. An exchange ends with all values mixed, declined or abandoned. Anything else is an
  error.
- If a peer dies, chunks that were mixed stay mixed at both ends, and a chunk in transit counts as
  not mixed at the initiator.

On one machine, values are read where they are. Workers map each other's row 0 and a few buffers for
reading. The request has no values (`Look`): the responder reads them in place, mixes its half,
writes the difference into its buffer, and answers with the location. The values may change while
they are read; this does no harm, since both ends use the same difference. Each buffer has a
generation number, which the reader checks after reading. If memory cannot be shared, everything
goes through sockets.

Each value is read from memory once. Memory limits the speed of an exchange on one machine, not
arithmetic. So a chunk is decoded, subtracted, checked and added in tiles that fit into the
processor's cache. If a later tile is not finite, the earlier ones are subtracted again.
"""

"""Sends frames between workers. Only this package imports ZeroMQ.

A relay is part of every rendezvous server, at the same port. It joins two TCP connections and lets
the kernel copy the bytes (`splice`). ZeroMQ's handshake, keys and encryption stay between the
workers, so a relay learns nothing and needs no trust. It asks for a proof of the run's token before
it does anything. ZeroMQ's own support for SOCKS proxies is not used: version 4.3.5 aborts the
process if a socket closes while it connects again.
"""

"""Ideal simulations: exchanges take no time, as in the papers, for thousands of workers.

Programs use `engine.Engine`, which takes an objective, a system, a source of events and a state.

It works with events instead of messages. Which worker takes a gradient step or meets which peer,
and when, does not depend on the state, so this is drawn first. Events are then processed in
batches: an event only waits for earlier events of its own workers. A batch gathers the rows of its
workers from one tensor [n, S, d], applies drift, gradients and exchanges, and writes the rows back.
On a small graph, a batch has few events, and torch's cost per operation limits the speed. A
compiled kernel would be faster there, but it would be a second implementation. Tests check that the
result equals `System` event by event, equals the network simulation without delays, and does not
depend on the batching.
"""

"""Runs that people join by an invitation: `decent launch --invite` and `decent join`.

No machine of such a run is special once it has begun. `invited` connects each one. `newcomer` lets
a machine join with only the token.

An invitation is made by observation. The worker that invites notes which files Python opens while
its script starts (`process/opened_files.py`). Those are the settings to send, and the
libraries to install; import statements add the modules that are loaded later. Data go through the
relay in a stream of their own (`transport/bulk.py`), which keeps the link's queue short, so that
updates do not wait behind it.

The rules for secrets are our own. Those of detect-secrets 1.5 lack the tokens of Hugging Face and
Weights & Biases.

Ports are mapped by async-upnp-client, which needs no compiler, unlike miniupnpc on some systems.
NAT-PMP is two datagrams, and is our own.
"""

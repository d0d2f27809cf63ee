"""The work behind the methods of `Gossip`, from the start of a training to its end.

state       the objects that one training consists of; all other modules work on them
exact_means leave out compression if it would spoil a tiny or huge parameter
start       connect to the peers, and get ready for the first step
recorder    record what the script gives to `decent.log`
reporter    send the worker's status and result to the launcher
control     act on requests from outside: finish, leave, take a checkpoint, or stop
merger      merge the workers' models, and take further means
shutdown    save a model that was not merged, and release everything
"""

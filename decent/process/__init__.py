"""Start and end the processes of a worker.

On Linux, `decent launch` forks its workers from one server process that has imported torch once.
The server starts while the launcher still loads its own modules and reads the configuration. Before
a worker runs any code of the script, it forks its communicator, which waits until `Gossip` is
created. So a communicator starts much sooner than a new Python interpreter. A script's second
`Gossip` uses a new interpreter, because by then the process may have threads and a large model.
Training begins when the last worker is ready; on few cores, the first would otherwise train for
seconds before the last has started. On other systems both processes are new interpreters, which
connect to their parent over the loopback interface with a secret.

Output goes through a file, so a suspended launcher never blocks training. The script is told the
size of the launcher's terminal, and the launcher follows the log as a terminal would
(`observe/terminal/screen.py`). A worker writes decent's own messages with `files.worker_log.say`,
which keeps them apart from the script's bars.
"""

"""Tell `decent.user_scripts` what frameworks know about a script's training.

That is which process is the main one, how many batches a step accumulates, and where the training
begins and ends. `process.attaching` calls `attach` of a module here when the script imports
its framework.
"""

"""Files that releases wrote, in a folder for each, and the tests that open them.

Paths in the files were changed to /home/user. Nothing else was edited.
"""

RELEASES = ["4103461", "3ad193f", "2bbe3a4"]

"""Files that releases wrote, in an archive for each (see archives.py), and tests that open them.

Paths in the files were changed to /home/user, and logs and reports left out. Nothing else was
edited. Keys and tokens were made for these files, and have never protected anything.
"""

RELEASES = [
    "4103461",
    "3ad193f",
    "2bbe3a4",
    "04b5e068",
    "efc0e2ed",
    "b8c14e86",
    "6cb29501",
    "9c0dae53",
    "ef54d4cb",
    "0f713df5",
]

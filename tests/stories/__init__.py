"""Stories of faults: real workers in virtual time, whose models count the steps that they hold.

    python -m tests.stories 0 1000     plays the seeds from 0 to 999, and shortens those that fail
    python -m tests.stories 17         prints the story of one seed, and how it ends

`story` draws a story from a seed, `world` plays it, `bounds` works out what its models have to
hold, and `checks` has all the rules. `learning` plays splits with a real network.
"""

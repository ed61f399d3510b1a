"""Generated sequences of operator actions on real nodes (docs/design/testing.md#operator-actions).

- ``scenario``: the actions, the expected data and the rules.
- ``commands``: the ``admin`` commands, and the next steps that their errors name.
- ``interrupted``: an entry point that interrupts a command at a given point.
- ``stores``: the inspection of data directories.
"""

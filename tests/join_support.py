"""Runs `swarm join` up to the point where it would start a peer."""

from unittest import mock

from swarm.cli import join


def join_config(arguments):
    with mock.patch.object(join, "launch") as launch:
        join._join(arguments)
    return launch.call_args.args[0]

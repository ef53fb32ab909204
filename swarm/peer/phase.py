"""The phases of a peer in a run. Only the participant changes its phase, and an error leads to CLOSED from any phase.

A peer that trains goes from JOINING through ACTIVE and LEAVING to STOPPED. If the run goes on, it is then CLOSED. If
the run is complete, it goes to AGREEING, and to SERVING if it stays or waits for the owner. A peer that has a stored
result, or joins a complete run, goes straight to AGREEING.
"""

from enum import IntEnum, auto


class PeerPhase(IntEnum):
    """A peer may skip phases, but never returns to an earlier one."""

    JOINING = auto()
    """It meets the other peers, and loads the model and its newest state."""
    ACTIVE = auto()
    """It takes part in its role."""
    LEAVING = auto()
    """It finishes the microbatches under way; other peers send it no new ones."""
    STOPPED = auto()
    """Training has ended; the remaining drift goes into a last round."""
    AGREEING = auto()
    """The run is complete, and it exchanges results with the live peers."""
    SERVING = auto()
    """It has shown its summary, and serves the result to any peer that asks for it."""
    CLOSED = auto()

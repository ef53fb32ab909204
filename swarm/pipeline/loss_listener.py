"""The interface through which training reports its losses to the rest of a peer."""


class LossListener:
    """Hears of the losses of one peer. These methods do nothing, and a subclass overrides those that it needs.

    A peer with the whole model calls them on its training thread, and a stage on the network's event loop."""

    def on_step(self, loss: float, tokens: int) -> None:
        """Handle a step or a microbatch of this peer's own text, which is done."""

    def on_skipped_step(self) -> None:
        """Handle one that was left out, because its loss or a gradient was not finite."""

    def on_stage_loss(self, loss: float) -> None:
        """Handle any peer's microbatch that has passed this stage. Its loss is infinite if any value was not finite."""

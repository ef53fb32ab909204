"""What a peer encodes in a run with full error feedback and no whitening."""


def with_feedback(contribution):
    values = contribution.values.clone()
    return values if contribution.feedback is None else contribution.feedback.add_to(values, 1.0)

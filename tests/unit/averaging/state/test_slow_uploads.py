from collections import Counter

import pytest

from swarm.averaging.state.slow_uploads import MAX_PASSES, SlowUploads


def test_a_slow_member_serves_all_fragments_even_if_its_rest_takes_one_cycle():
    uploads = SlowUploads()
    taken = Counter(step % 3 for step in range(90) if uploads.claim_round(step % 3, upload_s=1.0, now=step))
    assert min(taken[fragment] for fragment in range(3)) >= 7


def test_a_very_slow_member_contributes_after_a_bounded_number_of_passes():
    uploads = SlowUploads()
    taken = [step for step in range(12) if uploads.claim_round(0, upload_s=1e6, now=step)]
    assert taken == [0, MAX_PASSES + 1]


@pytest.mark.parametrize("upload_s", [8.0, 10.0, 12.0])
def test_a_slow_member_does_not_upload_many_of_eight_fragments_at_once(upload_s):
    uploads = SlowUploads()
    starts = [
        2.5 * number for number in range(400) if uploads.claim_round(number % 8, upload_s=upload_s, now=2.5 * number)
    ]
    assert max(sum(start <= other < start + upload_s for other in starts) for start in starts) <= 2

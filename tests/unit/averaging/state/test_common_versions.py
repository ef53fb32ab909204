from types import SimpleNamespace

from swarm.averaging.decisions.common_versions import CommonVersions


def test_a_peer_that_has_moved_to_a_shorter_history_saves_the_same_versions_as_its_holders():
    """Its speed must not be measured across the move, or it would save each commit."""

    def saved_tokens(before):
        common, saved = CommonVersions(), []
        common.on_saved(100.0)
        for now, tokens in enumerate([*before, *range(1000, 3000, 10)]):
            common.choose_due_states([SimpleNamespace(tokens=tokens)], now, has_company=True)
            if common.due and now >= len(before):
                saved.append(common.due[0].tokens)
            common.on_saved(100.0)
        return saved

    assert saved_tokens([9000, 9010]) == saved_tokens([]) == [1030, 2050]

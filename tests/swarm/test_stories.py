"""Everyday stories with real peers, judged by the model that the owner exports."""

import pytest
import stories
from everyday.command_play import play_commands
from everyday.command_story import COMMANDS, NAMED_COMMAND_STORIES, draw_command_story
from everyday.play import play
from everyday.story import ABSENCES, NAMED_STORIES, Story, draw_story


@pytest.fixture(scope="module")
def setting(tmp_path_factory):
    return stories.tiny_setting(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def faults(setting, tmp_path_factory):
    """Plays a story of two people, and returns what is wrong with its outcome."""
    reference = play(Story(people=2), setting, tmp_path_factory.mktemp("undisturbed") / "story")

    def faults_of(story):
        outcome = play(story, setting, tmp_path_factory.mktemp("disturbed") / "story")
        return stories.faults_of(outcome, reference, by_loss=True)

    return faults_of


@pytest.mark.slow
def test_thirty_seeds_cover_all_kinds_of_stories():
    drawn = [draw_story(seed) for seed in range(30)]
    assert {absence.kind for story in drawn for absence in story.absences} == set(ABSENCES)
    assert {story.people for story in drawn} == {2, 3, 4} and drawn == [draw_story(seed) for seed in range(30)]
    for name in ("late_join", "owner_leaves_early", "has_stages"):
        assert any(getattr(story, name) for story in drawn)


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_the_owner_exports_a_good_model(faults):
    for name in ("long-split", "shift"):  # the owner is away in each story about commands
        assert faults(NAMED_STORIES[name]) == [], name


@pytest.mark.slow
def test_forty_seeds_combine_each_command_with_a_group_and_with_a_mailbox():
    drawn = [draw_command_story(seed) for seed in range(40)]
    for name in ("has_group", "has_mailbox"):
        assert {command for story in drawn if getattr(story, name) for command in story.commands} == set(COMMANDS)
    assert {story.small_peers for story in drawn} == {0, 1, 2}


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", NAMED_COMMAND_STORIES)
def test_the_owner_exports_the_furthest_model_after_a_command(name, setting, tmp_path):
    assert min(play_commands(NAMED_COMMAND_STORIES[name], setting, tmp_path / "story")) > 0

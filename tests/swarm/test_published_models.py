"""A real peer starts, validates, resumes and exports narrow models of published configs.

`scripts/families.py --published` does so for all of them."""

import pytest
from published_configs import PUBLISHED
from published_trials import PublishedTrials

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("warm_python")]


@pytest.mark.nightly
def test_adapters_of_gpt_oss_in_mxfp4(folder):
    PublishedTrials(PUBLISHED["gpt-oss-20b"], folder).peer()


@pytest.mark.nightly
def test_all_weights_of_gemma_4_with_its_towers(folder):
    PublishedTrials(PUBLISHED["gemma-4-e2b"], folder, is_full=True).peer()

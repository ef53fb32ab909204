"""The comparison of answers: the reference earns 1 in each usual spelling, and another value earns 0."""

import random
from fractions import Fraction

import pytest

from swarm.config.data import BUILTIN_REWARDS
from swarm.data.rewards.answers import BUILTIN_FUNCTIONS, exact_reward, number_reward, reference_problem

MARKED = (
    "{}",
    " {}\n",
    "{}.",
    "**{}**",
    "The answer is {}.",
    "Step 1 gives 77.\nAnswer: {}",
    "**Final answer:** {}",
    "First 77.\n#### {}",
    "So $\\boxed{{{}}}$, by rule 77.",
    "<answer>{}</answer>",
    "<think>\n77?\n</think>\n\n{}",
    "It may be \\boxed{{77}}.</think>{}",
    "<reasoning>77</reasoning>\n<answer>\n{}\n</answer>",
    "The answer is 77. No, the answer is: {}",
)
IN_PROSE = ("It is {}.", "After 77 days she has {} left!", "The answer is {} apples, in 77 bags.", "x = {}")


def spellings(value):
    sign, (top, bottom) = "-" * (value < 0), abs(value).as_integer_ratio()
    if bottom == 1:
        grouped = f"{top:,}"
        found = [str(top), grouped, f"{top}.0", f"${grouped}.00", grouped.replace(",", "{,}"), f"\\${top}"]
    else:
        found = [f"{top}/{bottom}", f"{2 * top}/{2 * bottom}", f"\\frac{{{top}}}{{{bottom}}}", str(top / bottom)]
    return [sign + text for text in found] + [f"${sign}{found[-2]}$", f"\\({sign}{found[-2]}\\)"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_number_is_right_in_each_spelling_and_another_is_wrong(seed):
    rng = random.Random(seed)
    for _ in range(40):
        value = rng.choice([-1, 1]) * rng.choice(
            [
                Fraction(rng.randrange(100, 10 ** rng.randrange(3, 12))),
                Fraction(2 * rng.randrange(1, 50) + 1, 8),
            ]
        )
        answer = rng.choice(MARKED + IN_PROSE).format(rng.choice(spellings(value)))
        other = rng.choice([-value, value + 1, 10 * value, Fraction(value.denominator)])
        for written, reward in ((value, 1), (other, 0)):
            completion = rng.choice(MARKED + IN_PROSE).format(rng.choice(spellings(written)))
            assert number_reward(completion, answer) == reward, (completion, answer)


@pytest.mark.parametrize("seed", range(4))
def test_a_text_is_right_in_each_spelling_and_another_is_wrong(seed):
    rng = random.Random(seed)
    texts = ["A", "B", "The", "yes", "not yes", "-5", "5", "1.5", "15", "C++", "C#", "card_arrival", "São Paulo", "?"]
    for _ in range(200):
        right, wrong = rng.sample(texts, 2)
        answer = rng.choice(MARKED).format(right)
        for written, reward in ((right, 1), (wrong, 0)):
            spelling = rng.choice([written, written.upper(), written.lower(), f'"{written}"', f"`{written}`"])
            completion = rng.choice(MARKED).format(spelling)
            assert exact_reward(completion, answer) == reward, (completion, answer)


@pytest.mark.parametrize(
    ("name", "completion", "answer", "reward"),
    [
        ("exact", ' "nina  Simone".\n', "Nina Simone", 1),
        ("exact", "It is Nina Simone", "Nina Simone", 0),
        ("exact", "(B)", "B", 1),
        ("exact", "B. Paris", "B", 1),
        ("exact", "A. Rome B. Paris", "A", 0),
        ("exact", "A cat", "A", 0),
        ("exact", "<think>yes", "yes", 0),
        ("exact", "", "", 0),
        ("exact", "The answer is $1,200.", "#### 1200", 1),
        ("exact", "7", "007", 0),
        ("exact", "1/2", "2/4", 0),
        ("exact", "#### Notes\nOne", "#### Notes\nTwo", 0),
        ("number", "2 + 3 makes $1,200.0.", "so 3\n#### 1200", 1),
        ("number", "1200 or 5", "1200", 0),
        ("number", "none", "0", 0),
        ("number", "it is -4", "4", 0),
        ("number", "pages 3-4", "4", 1),
        ("number", "It is 4.", r"\frac{3}{4}", 0),
        ("number", "12 + 15", "27", 0),
        ("number", "12 + 15 = 27", "27", 1),
        ("number", "The answer is 9 * 2 = 18 dollars.", "18", 1),
        ("number", "It costs $5, or $6.", "6", 1),
        ("number", "25%", "0.25", 1),
        ("number", "25%", "25", 1),
        ("number", "0.25%", "25%", 0),
        ("number", "about 0.333333", "1/3", 1),
        ("number", "0.33", "1/3", 0),
        ("number", "1e-7", "0.0000002", 0),
        ("number", "She ate 1 1/2 pies.", "1.5", 1),
        ("number", "It is \u22125.", "-5", 1),
        ("number", "1/0", "0", 0),
        ("number", r"It is 2\sqrt{2}.", r"\sqrt{8}", 1),
        ("number", "It is 2.", r"\sqrt{2}", 0),
        ("number", r"\boxed{1 + x^2}", "x^2+1", 1),
        ("number", "It is \u03c0/2.", r"\frac{\pi}{2}", 1),
        ("number", "(1, 2)", "(2, 1)", 0),
        ("number", r"The point $(1, 2)$.", "(1,2)", 1),
        ("number", "2", "(1,2)", 0),
        ("number", r"\boxed{90^\circ}", "90", 1),
        ("number", r"\boxed{5 \text{ cm}}", "5", 1),
        ("number", r"\boxed{Monday}", r"\boxed{\text{Monday}}", 1),
        ("number", "<think>It is 5", "5", 0),
        ("number", r"It is 3 \times 10^5.", "300000", 1),
        ("number", "\u7b54\u6848\u662f18\u3002", "18", 1),
        ("number", "The area is 12 cm^2.", "12", 1),
        ("number", "The answer is:\n$$\n18\n$$", "18", 1),
        ("number", "It is 3:30 pm", "3:30", 1),
        ("number", "30", "3:30", 0),
        ("number", "2.5 million", "2 500 000", 1),
        ("number", "3", "2 and 3", 0),
        ("number", "3, 2", "$2$ or $3$", 1),
        ("number", "5 or 6", "6", 0),
        ("number", "It is sqrt(2).", r"\sqrt2", 1),
        ("number", "It is 2x.", "2", 0),
        ("number", r"So 2 \pi.", r"2\pi", 1),
        ("number", "y = 2x + 3", "3", 0),
        ("number", "9" * 5000, "9", 0),
        ("regex", " ab12\n", r"[a-z]+\d+", 1),
        ("regex", "ab12!", r"[a-z]+\d+", 0),
        ("regex", "Hm.</think>a", "a", 1),
        ("regex", "<think>x</think>a", "<think>.+</think>a", 1),
        ("json", '```json\n{"b": 2, "a": 1}\n```', '{"a": 1, "b": 2}', 1),
        ("json", "{", "{}", 0),
        ("json", '{"a": 1, "b": 3, "c": 0, "d": 0}', '{"a": 1, "b": 2}', 0.25),
        ("json", "[1]", "[1]", 1),
        ("json", "{}</think>Here:\n```json\n[1]\n```\nDone.", "[1]", 1),
        ("json", '{"a": true}', '{"a": 1}', 0),
    ],
    ids=lambda value: str(value)[:30],
)
def test_builtin_rewards(name, completion, answer, reward):
    assert tuple(BUILTIN_FUNCTIONS) == BUILTIN_REWARDS
    assert reference_problem(name, answer) == ""
    assert BUILTIN_FUNCTIONS[name](completion, answer) == reward

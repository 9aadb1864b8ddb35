"""Makes text that compresses as English prose does: to about 40 % with zlib."""

import random
from functools import cache

# The letters by their frequency in English, in tenths of a percent.
LETTERS = "etaoinshrdlcumwfgypbvk"
LETTER_WEIGHTS = [
    127,
    91,
    82,
    75,
    70,
    67,
    63,
    61,
    60,
    43,
    40,
    28,
    28,
    24,
    24,
    22,
    20,
    20,
    19,
    15,
    10,
    8,
]
VOCABULARY = 5_000
# A corpus of this many words is several times as long as the longest text, and as a message.
CORPUS_WORDS = 1_500_000


@cache
def _corpus() -> str:
    """Words with Zipf's distribution, of which the frequent ones are short."""
    rng = random.Random(1)
    words = []
    for rank in range(1, VOCABULARY + 1):
        length = 2 + rank.bit_length() // 2
        words.append("".join(rng.choices(LETTERS, LETTER_WEIGHTS, k=length)))

    weights = [1 / rank for rank in range(1, VOCABULARY + 1)]
    return " ".join(rng.choices(words, weights, k=CORPUS_WORDS))


def prose(number: int, size: int) -> str:
    """A text of `size` bytes, which is another one for each number."""
    corpus = _corpus()
    start = random.Random(number).randrange(len(corpus) - size)
    return f"{number} {corpus[start : start + size]}"[:size]

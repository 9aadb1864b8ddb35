"""Streams four chats at a time with the official client, and prints the pieces of each answer.

usage: OPENAI_BASE_URL=URL python -m labs.pools.chat
"""

from __future__ import annotations

import importlib
import json
from concurrent.futures import ThreadPoolExecutor

# It is installed only for this lab, so the check of the types does not find it.
client = importlib.import_module("openai").OpenAI(api_key="none", max_retries=0)


def chat(_: int) -> list[str]:
    question = [{"role": "user", "content": "What is the capital of France?"}]
    chunks = client.chat.completions.create(
        model="smol", messages=question, stream=True, temperature=0, max_tokens=16
    )
    return [choice.delta.content or "" for chunk in chunks for choice in chunk.choices]


if __name__ == "__main__":
    with ThreadPoolExecutor(4) as threads:
        print(json.dumps(list(threads.map(chat, range(4)))))

"""Count the words of queued texts."""

import os

from redis import Redis

redis = Redis.from_url(os.environ["REDIS_URL"], decode_responses=True)

while True:
    _, text = redis.blpop("texts")
    words = text.lower().split()
    for word in words:
        redis.zincrby("words", 1, word)
    print(f"counted {len(words)} words")

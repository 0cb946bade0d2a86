"""Queue texts for the worker, and report the most frequent words."""

import os

from flask import Flask, request
from redis import Redis

app = Flask(__name__)
app.config["MAX_CONTENT_LENGTH"] = 64 * 1024
redis = Redis.from_url(os.environ["REDIS_URL"], decode_responses=True)


@app.post("/")
def submit():
    redis.rpush("texts", request.form["text"])
    return "queued\n", 202


@app.get("/")
def top_words():
    return {word: int(count) for word, count in redis.zrevrange("words", 0, 9, withscores=True)}

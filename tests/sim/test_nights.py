"""The product's promises through nights of faults: the agents' own code on simulated hosts, clocks and Consul servers."""

from __future__ import annotations

import math
import os
import time

import pytest

from . import many, night
from .many import Totals

EVERYDAY = 60.0  # seconds: up to here the lab's tests have the other processor


def test_every_promise_is_kept_through_the_nights(request: pytest.FixtureRequest, totals: Totals) -> None:
    """Seeds 0, 1, 2, … for as long as --nights or --hours says: no promise is broken in any of them."""
    if (seed := request.config.getoption("--seed", None)) is not None:
        with many.interpreters(1) as pool:
            replayed = pool.submit(night.of_seed, seed).result()
        print(replayed.text())
        assert replayed.broken == []
        return
    hours = request.config.getoption("--hours", None)
    seconds = math.inf if hours else request.config.getoption("--nights", EVERYDAY)
    began = time.monotonic()
    for done in many.nights(seconds, 1 if seconds <= EVERYDAY else os.cpu_count() or 1):
        totals.add(done)
        totals.took = time.monotonic() - began
        assert not done.broken, many.failure(done)
        if hours and totals.seconds >= hours * 3600:
            break
    assert totals.elections > totals.nights


def test_a_seed_replays_its_night() -> None:
    """The same seed gives the same history, to the last line, after other nights and in another process."""
    texts = []
    for seeds in ((3, 1), (1, 3)):
        with many.interpreters(1) as pool:
            done = [pool.submit(night.of_seed, seed).result() for seed in seeds]
        texts.append({d.seed: d.text() for d in done})
    assert texts[0] == texts[1]
    assert texts[0][1] != texts[0][3]
    assert len(texts[0][3].splitlines()) > 50

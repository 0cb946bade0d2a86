"""Sample drill records for each outcome."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from random import Random

from fabfile.chaos.limits import DrillGuarantee
from fabfile.chaos.verdict.record import DrillRecord, PrimaryChange, RequestStats, Sample, TimelineEvent, summarize_requests

STARTED_AT = 1_795_464_904.0  # 2026-11-23 20:15:04 UTC
HOSTILE = "</text><script>alert(1)</script>&\"' \x1b[31m\x00\u202e\ud800\nend"


@cache  # the result is immutable, and the longest has 12,000 samples
def load(until_s: float, *, rate: float = 20, down: tuple[float, float] = (0, 0), seed: int = 1) -> tuple[Sample, ...]:
    """Return `rate` samples per second until `until_s`, with a latency of about 12 ms.

    Requests in the interval `down` fail, and those in the following second are slow.
    """
    random = Random(seed)  # noqa: S311  noise for a chart
    samples = []
    for number in range(int(until_s * rate)):
        at_s = number / rate
        failing = down[0] <= at_s < down[1]
        ms = random.lognormvariate(2.5, 0.35) * (8 if down[1] and down[1] <= at_s < down[1] + 1 else 1)
        samples.append(Sample(round(at_s, 3), round(random.uniform(1, 4) if failing else ms, 1), not failing))
    return tuple(samples)


def make_timeline(fault_s: float, *observed: TimelineEvent, healed_s: float | None, drill: str) -> tuple[TimelineEvent, ...]:
    """Return the timeline that the runner writes, merged with `observed`."""
    healing = (
        []
        if healed_s is None
        else [
            TimelineEvent(healed_s - 0.2, "phase", "healing"),
            TimelineEvent(healed_s, "healed", "fault undone"),
            TimelineEvent(healed_s + 0.1, "phase", "steady again"),
        ]
    )
    events = [
        TimelineEvent(0.0, "phase", "steady state"),
        TimelineEvent(fault_s - 0.8, "phase", "arming the undo"),
        TimelineEvent(fault_s, "phase", "fault"),
        TimelineEvent(fault_s, "fault", drill),
        *observed,
        *healing,
    ]
    return tuple(sorted(events, key=lambda m: m.at_s))


def passed() -> DrillRecord:
    samples = load(14, down=(6.2, 6.5))
    return DrillRecord(
        "kill-service",
        "PASS",
        STARTED_AT,
        "api on w1, one of 3 passing instances",
        ("w1",),
        "shop",
        "Recovered after 1.84 s, expected within 10 s.",
        DrillGuarantee("restarted and passing within 10 s", 10),
        0.41,
        1.84,
        0.5,
        60,
        6.1,
        8.9,
        summarize_requests(samples, 1000),
        (PrimaryChange("m1", 4, -3600),),
        None,
        make_timeline(
            6.1,
            TimelineEvent(6.51, "detected", "seen 0.4 s after the fault"),
            TimelineEvent(7.94, "recovered", "after 1.8 s"),
            healed_s=8.9,
            drill="kill-service on api on w1",
        ),
        samples,
        None,
        "0.1.0",
    )


def failed() -> DrillRecord:
    samples = load(48, down=(6.0, 44))
    return DrillRecord(
        "hang-service",
        "FAIL",
        STARTED_AT + 100,
        "api on w2, its only passing instance",
        ("w2",),
        "shop",
        "Never recovered, expected within 30 s.",
        DrillGuarantee("restarted and passing within 30 s", 30),
        4.2,
        None,
        0.5,
        90,
        6.0,
        42.3,
        summarize_requests(samples, 1000),
        (PrimaryChange("m1", 4, -3600),),
        None,
        make_timeline(
            6.0,
            TimelineEvent(10.2, "detected", "seen 4.2 s after the fault"),
            healed_s=42.3,
            drill="hang-service on api on w2",
        ),
        samples,
        "the only instance, and we want to see it",
        "0.1.0",
    )


def two_failovers() -> DrillRecord:
    """The primary changes twice."""
    samples = load(22)
    epochs = (
        PrimaryChange("manager-1", 4, -120.0),
        PrimaryChange("manager-2", 5, 7.31),
        PrimaryChange("manager-3", 6, 7.52),
    )
    return DrillRecord(
        "kill-primary",
        "PASS",
        STARTED_AT + 200,
        "manager-1, the primary",
        ("manager-1",),
        "shop",
        "Recovered after 1.92 s, expected within 5 s.",
        DrillGuarantee("a primary acts again in 5 s", 5),
        1.21,
        1.92,
        0.2,
        60,
        6.1,
        13.0,
        summarize_requests(samples, 1000),
        epochs,
        (),
        make_timeline(
            6.1,
            TimelineEvent(7.31, "detected", "seen 1.2 s after the fault"),
            TimelineEvent(7.31, "primary", "manager-2 is primary, epoch 5"),
            TimelineEvent(7.52, "primary", "manager-3 is primary, epoch 6"),
            TimelineEvent(8.02, "recovered", "after 1.9 s"),
            healed_s=13.0,
            drill="kill-primary on manager-1, the primary",
        ),
        samples,
        None,
        "0.1.0",
    )


def aborted() -> DrillRecord:
    samples = load(19, down=(6.1, 16.4))
    return DrillRecord(
        "partition",
        "ABORTED",
        STARTED_AT + 300,
        "m2: 1 of 3 managers",
        ("m2",),
        "shop",
        "103 of the last 200 requests failed.",
        DrillGuarantee("the cut-off side never acts; replicas on the other side in 30 s", 30),
        2.5,
        None,
        0.5,
        120,
        6.0,
        16.6,
        summarize_requests(samples, 1000),
        (PrimaryChange("m1", 4, -3600),),
        (),
        make_timeline(
            6.0,
            TimelineEvent(8.5, "detected", "seen 2.5 s after the fault"),
            TimelineEvent(16.1, "abort", "103 of the last 200 requests failed"),
            healed_s=16.6,
            drill="partition on m2",
        ),
        samples,
        None,
        "0.1.0",
    )


def unknown() -> DrillRecord:
    samples = load(9)
    reason = "The measurement failed: the probes paused for 24.0 s at 9.10 s (maximum: 20 s)."
    return DrillRecord(
        "kill-consul",
        "UNKNOWN",
        STARTED_AT + 400,
        "w3, worker, running 2 instances",
        ("w3",),
        "shop",
        reason,
        DrillGuarantee("no service stops; Consul's agent is back in 10 s", 10, failed_requests=0),
        None,
        None,
        0.5,
        60,
        6.0,
        33.1,
        summarize_requests(samples, 1000),
        (PrimaryChange("m1", 4, -3600),),
        None,
        make_timeline(6.0, healed_s=33.1, drill="kill-consul on w3"),
        samples,
        None,
        "0.1.0",
    )


def without_load() -> DrillRecord:
    """A drill that sent no requests."""
    record = two_failovers()
    return replace(
        record,
        started_at=STARTED_AT + 500,
        samples=(),
        requests=RequestStats(),
        primaries=record.primaries[:2],
        timeline=tuple(m for m in record.timeline if "epoch 6" not in m.text),
    )


def long_drill() -> DrillRecord:
    """A ten-minute drill with a nine-minute fault. Recovery is measured from the undo."""
    samples = load(600, down=(30.0, 31.5))
    return DrillRecord(
        "packet-loss",
        "PASS",
        STARTED_AT + 600,
        "w1, worker, running 4 instances",
        ("w1",),
        "shop",
        "Recovered after 6.20 s, expected within 30 s; 30 of 12,000 requests failed.",
        DrillGuarantee("services keep running; the cluster is steady within 30 s of the undo", 30, failed_requests=100),
        None,
        6.2,
        0.5,
        600,
        30.0,
        570.0,
        summarize_requests(samples, 1000),
        (PrimaryChange("m1", 4, -3600),),
        (),
        make_timeline(30.0, TimelineEvent(576.2, "recovered", "after 6.2 s"), healed_s=570.0, drill="packet-loss on w1"),
        samples,
        None,
        "0.1.0",
        since_undo=True,
    )


def split_brain() -> DrillRecord:
    """Two primaries at the same time, which must never happen."""
    finding = (
        "two primaries at once: place by m1 (epoch 4, index 812) at 1795465110.500, 2.100 s later than elected by "
        "m2 (epoch 5, index 809) at 1795465108.400"
    )
    return replace(
        two_failovers(),
        drill="freeze-primary",
        verdict="FAIL",
        started_at=STARTED_AT + 700,
        leadership_violations=(finding, finding),
        message=f"The leadership history is inconsistent: {finding}; and 1 more.",
    )


def skipped() -> DrillRecord:
    return DrillRecord(
        "stop-docker", "SKIPPED", STARTED_AT + 800, cluster="shop", message="no worker of this cluster runs Docker"
    )


def hostile() -> DrillRecord:
    """A record with a malicious string in every text field."""
    return replace(
        passed(),
        drill=f"kill-{HOSTILE}",
        target=HOSTILE,
        cluster=HOSTILE,
        message=HOSTILE * 20,
        hosts=(HOSTILE,),
        guarantee=DrillGuarantee(HOSTILE, 10),
        primaries=(PrimaryChange(HOSTILE, 1, -1),),
        leadership_violations=(HOSTILE,),
        timeline=(TimelineEvent(1, "note", HOSTILE), TimelineEvent(2, "phase", HOSTILE)),
        force_reason=HOSTILE,
        version=HOSTILE,
    )


ALL_RECORDS = (passed, failed, two_failovers, aborted, unknown, without_load, long_drill, split_brain, skipped, hostile)

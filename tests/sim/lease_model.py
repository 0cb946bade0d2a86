"""An exhaustive model check of the primary's lease timers.

A breadth-first search of a small model shows which values of the lease duration L, the heartbeat interval R, the write
timeout A and the lock-delay D are safe. The model has three managers, one lock and at most two transactions in flight.
Its rules are those of `lock.py` and `session.py` in `orchestrator/election`:

- A manager considers itself the primary for L after the start of its last committed write.
- It waits up to A for a write. The network can delay a write or its response indefinitely.
- After a session is invalidated, its lock cannot be acquired for D.
- L and D are those of the manager's own timing profile, which changes only when its process restarts.

The unit of time is half a second. An event can occur just before a deadline, so each tick has two phases: `before`, when
nothing has expired yet, and `at`. Clocks always advance unless `clock_may_stop` is set. A frozen process needs no rule of
its own: it takes no steps while its clock advances.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, Literal, NamedTuple

from nexus_agents.orchestrator.election.session import WRITE_TIMEOUT
from nexus_agents.protocol.timing import PROFILES, TimingProfile

MANAGERS = 3
MAX_IN_FLIGHT = 2  # concurrent writes, including those that have timed out


class Rules(NamedTuple):
    """The parameters of the model.

    Attributes:
        lease: L, in half seconds.
        write_timeout: A, in half seconds.
        delay: D, in half seconds.
        fence: What a write requires: that its session holds the lock and its epoch is current, only the former, or nothing.
        drops_first: Whether a resigning primary ends its term before it sends the unlock, instead of after the response.
        clock_may_stop: Whether a primary's clock can stop while time passes elsewhere.
        other_profile: The L and D that a manager switches to, or back from, whenever it restarts.
    """

    lease: int
    write_timeout: int
    delay: int
    fence: Literal["session and epoch", "session", "nothing"] = "session and epoch"
    drops_first: bool = True
    clock_may_stop: bool = False
    other_profile: tuple[int, int] | None = None

    def of(self, manager: Manager) -> Rules:
        """Return the rules with the timers of a manager's profile."""
        if manager.has_other_profile and self.other_profile:
            return self._replace(lease=self.other_profile[0], delay=self.other_profile[1])
        return self


def rules_for(profile: TimingProfile) -> Rules:
    """Return the rules with the agents' real timers."""
    return Rules(round(2 * profile.lease), round(2 * WRITE_TIMEOUT), round(2 * profile.lock_delay))


class Write(NamedTuple):
    """A transaction in flight.

    Attributes:
        age: Time since it was sent. Beyond A, the sender has timed out.
        alive: Whether its session is still valid.
        newest: Whether no election has happened since it was sent.
    """

    verb: str  # "lock", "write" or "unlock"
    age: int = 0
    alive: bool = True
    newest: bool = True
    committed: bool = False


class Manager(NamedTuple):
    """One manager. `lease_age` is -1 unless it considers itself the primary; `newest` means it was elected last."""

    lease_age: int = -1
    holds: bool = False
    newest: bool = False
    writes: tuple[Write, ...] = ()
    has_other_profile: bool = False


class State(NamedTuple):
    """One state of the model.

    Attributes:
        delay: Remaining lock-delay.
        before: Whether the time is just before a tick.
        violated: ID of the violated invariant, or "".
    """

    managers: tuple[Manager, ...] = (Manager(),) * MANAGERS
    delay: int = 0
    before: bool = False
    violated: str = ""


def explore(
    start: Any,
    moves: Callable[[Any], Iterator[tuple[str, Any]]],
    key: Callable[[Any], Hashable],
    is_goal: Callable[[Any], bool],
) -> tuple[int, list[str]]:
    """Search breadth first for a state that satisfies `is_goal`.

    Returns:
        The number of states visited, and the shortest sequence of moves to such a state (empty if unreachable).
    """
    origin: dict[Hashable, tuple[Any, str]] = {key(start): (None, "")}
    queue = deque([start])
    while queue:
        state = queue.popleft()
        for label, successor in moves(state):
            if (seen := key(successor)) in origin:
                continue
            origin[seen] = (state, label)
            if is_goal(successor):
                labels: list[str] = []
                while successor is not None:
                    successor, label = origin[key(successor)]
                    labels.append(label)
                return len(origin), labels[-2::-1]
            queue.append(successor)
    return len(origin), []


def counterexample(rules: Rules, *invariants: str) -> tuple[int, list[str]]:
    """Search for the shortest timeline that violates one of the invariants.

    P1: no write is committed after a newer election. P5: only the manager elected last considers itself the primary or
    has a write in flight.

    Returns:
        The number of states visited, and the timeline (empty if the invariants hold in every interleaving).
    """
    states, labels = explore(State(), lambda s: _moves(s, rules), _canonical, lambda s: s.violated in invariants)
    return states, timeline(labels)


def _canonical(state: State) -> Hashable:
    """Return a key that is equal for states that differ only in the order of the managers."""
    return (*state[1:], tuple(sorted(state.managers)))


def _moves(state: State, rules: Rules) -> Iterator[tuple[str, State]]:
    if state.violated:
        return  # states after a violation add nothing
    for label, successor in (*_time_passes(state, rules), *_managers_move(state, rules)):
        stale_primary = any(not m.newest and _is_active(m, rules) for m in successor.managers)
        yield label, successor._replace(violated=successor.violated or ("P5" if stale_primary else ""))


def _is_active(manager: Manager, rules: Rules) -> bool:
    return manager.lease_age >= 0 or any(
        w.verb == "write" and not w.committed and w.age <= rules.write_timeout for w in manager.writes
    )


def _time_passes(state: State, rules: Rules) -> Iterator[tuple[str, State]]:
    """Yield the next half tick: first everything ages, then whatever has reached its limit expires."""
    if state.before:
        managers = [_apply_timeouts(m, rules) for m in state.managers]
        yield "at", State(tuple(managers), max(0, state.delay - 1))
        return
    older = [_advance_age(m, rules) for m in state.managers]
    yield "before", state._replace(managers=tuple(older), before=True)
    for n, m in enumerate(state.managers):
        if rules.clock_may_stop and m.lease_age >= 0:
            others = (*older[:n], m, *older[n + 1 :])
            yield f"before, and the clock of m{n + 1} stops", state._replace(managers=others, before=True)


def _advance_age(m: Manager, rules: Rules) -> Manager:
    writes = tuple(w._replace(age=min(w.age + 1, rules.write_timeout + 1)) for w in m.writes)
    return m._replace(lease_age=m.lease_age + 1 if m.lease_age >= 0 else -1, writes=writes)


def _apply_timeouts(m: Manager, rules: Rules) -> Manager:
    """Expire the lease and overdue writes. A late response is treated as no response."""
    expired = [w for w in m.writes if w.age >= rules.write_timeout]
    pending = tuple(w for w in m.writes if w.age < rules.write_timeout)
    return m._replace(
        lease_age=m.lease_age if m.lease_age < rules.of(m).lease else -1, writes=(*pending, *_abandon_writes(expired, rules))
    )


def _abandon_writes(writes: Sequence[Write], rules: Rules) -> tuple[Write, ...]:
    """Mark writes as timed out. Consul may still receive the uncommitted ones."""
    return tuple(w._replace(age=rules.write_timeout + 1) for w in writes if not w.committed)


def _managers_move(state: State, rules: Rules) -> Iterator[tuple[str, State]]:
    has_capacity = sum(len(m.writes) for m in state.managers) < MAX_IN_FLIGHT
    free = not any(m.holds for m in state.managers)
    for n, m in enumerate(state.managers):
        name = f"m{n + 1}"
        if has_capacity and all(w.age > rules.write_timeout for w in m.writes):  # a manager waits for one write at a time
            for verb in ("write", "unlock") if m.lease_age >= 0 else ("lock",) if free or m.holds else ():
                lease_age = -1 if verb == "unlock" and rules.drops_first else m.lease_age
                yield (
                    f"{name} sends {verb}",
                    _with(state, n, m._replace(lease_age=lease_age, writes=(*m.writes, Write(verb)))),
                )
        for write in m.writes:
            sender = m._replace(writes=_without(m.writes, write))
            yield from _advance_write(state, n, write, sender, rules)
        if m.holds:
            yield f"the session of {name} is invalidated", _ended(state, n, rules.of(m).delay + state.before)
            killed = m._replace(
                lease_age=-1,
                writes=_abandon_writes(m.writes, rules),
                has_other_profile=bool(rules.other_profile) and not m.has_other_profile,
            )
            yield f"{name} is killed; its unit releases the lock", _ended(_with(state, n, killed), n, 0)


def _advance_write(state: State, n: int, write: Write, sender: Manager, rules: Rules) -> Iterator[tuple[str, State]]:
    """Yield the next steps of a write: commit, rejection, response or loss. `sender` is its manager without the write."""
    name, is_awaited = f"m{n + 1}", write.age <= rules.write_timeout
    if write.committed:
        valid = write.verb != "unlock" and write.age < rules.of(sender).lease + state.before
        owner = sender._replace(lease_age=write.age if valid else -1)  # the lease counts from the start of the write
        yield f"{name} receives the response to {write.verb}", _with(state, n, owner)
    elif _accepted(state, sender, write, rules):
        in_flight = (*sender.writes, write._replace(committed=True)) if is_awaited else sender.writes
        stale = "P1" if write.verb == "write" and not write.newest else ""
        committed = _with(state, n, sender._replace(writes=tuple(sorted(in_flight))))._replace(violated=stale)
        yield (
            f"Consul commits {write.verb} from {name}",
            {"write": lambda: committed, "unlock": lambda: _unlocked(committed, n), "lock": lambda: _elected(committed, n)}[
                write.verb
            ](),
        )
    elif is_awaited:
        yield f"Consul rejects {write.verb} from {name}", _with(state, n, sender._replace(lease_age=-1))
    if not write.committed and not is_awaited:
        yield f"{write.verb} from {name} is lost", _with(state, n, sender)


def _accepted(state: State, owner: Manager, write: Write, rules: Rules) -> bool:
    if write.verb == "lock":  # the transaction checks that the epoch has not changed since it was read
        free = owner.holds or (state.delay == 0 and not any(m.holds for m in state.managers))
        return write.alive and write.newest and free
    if write.verb == "write" and rules.fence == "nothing":
        return True
    return write.alive and owner.holds and (write.newest or rules.fence == "session")


def _elected(state: State, n: int) -> State:
    """Elect manager `n`. Every other write in flight now belongs to an older epoch."""
    managers = [
        m._replace(
            newest=i == n,
            holds=i == n,
            writes=tuple(w._replace(newest=w.newest and w.committed and i == n) for w in m.writes),
        )
        for i, m in enumerate(state.managers)
    ]
    return state._replace(managers=tuple(managers))


def _unlocked(state: State, n: int) -> State:
    """Release the lock. The session stays valid and there is no lock-delay."""
    return _with(state, n, state.managers[n]._replace(holds=False))


def _ended(state: State, n: int, delay: int) -> State:
    m = state.managers[n]
    writes = tuple(w._replace(alive=False) for w in m.writes)
    return _with(state, n, m._replace(holds=False, writes=writes))._replace(delay=delay)


def _with(state: State, n: int, manager: Manager) -> State:
    changed = manager._replace(writes=tuple(sorted(manager.writes)))
    return state._replace(managers=(*state.managers[:n], changed, *state.managers[n + 1 :]))


def _without(writes: Sequence[Write], write: Write) -> tuple[Write, ...]:
    index = writes.index(write)
    return (*writes[:index], *writes[index + 1 :])


def lease_lapses(lease: int, renew: int, write_timeout: int) -> list[str]:
    """Return a timeline in which one lost heartbeat costs a healthy primary its lease, or [] if it cannot.

    Everything else is ideal: other heartbeats succeed instantly, and the lost one is retried as soon as it times out.
    """

    class Holder(NamedTuple):
        """`age`: time since the last successful heartbeat. `waited`: time spent on the lost one, or -1."""

        age: int = 0
        waited: int = -1
        lost_one: bool = False

    def moves(h: Holder) -> Iterator[tuple[str, Holder]]:
        due = h.waited < 0 and h.age >= renew
        if due or h.waited == write_timeout:
            yield "a heartbeat succeeds", Holder(lost_one=h.lost_one or h.waited == write_timeout)
        if due and not h.lost_one:
            yield "a heartbeat is lost", h._replace(waited=0, lost_one=True)
        if not due and h.waited < write_timeout and h.age <= lease:
            yield "tick", h._replace(age=h.age + 1, waited=h.waited + 1 if h.waited >= 0 else -1)

    labels = explore(Holder(), moves, lambda h: h, lambda h: h.age > lease)[1]
    return timeline([*labels[:-1], "the lease expires"]) if labels else []


def timeline(labels: Sequence[str]) -> list[str]:
    """Format moves with their times, such as `2.0 s  m1 sends write`. Moves in a `before` phase are marked."""
    lines, tick, before = [], 0, False
    for label in labels:
        passes, _, text = label.partition(", and ")
        if passes in ("before", "at", "tick"):
            tick, before = tick + (passes != "at"), passes == "before"
        else:
            text = label
        if text:
            lines.append(f"{'just before ' if before else '':12}{tick / 2:4.1f} s  {text}")
    return lines


def main() -> None:
    """Print which lock-delays are safe with the configured timers, and a counterexample for each unsafe one."""
    for profile in PROFILES.values():
        rules = rules_for(profile)
        for delay in range(rules.delay - 2, rules.delay + 2):
            states, lines = counterexample(rules._replace(delay=delay), "P1", "P5")
            verdict = "two primaries at once" if lines else "safe in every interleaving"
            timers = f"L {profile.lease:g} s, A {WRITE_TIMEOUT:g} s, D {delay / 2:g} s"
            print(f"{profile.name}: {timers}: {verdict} ({states:,} states)")
            print("".join(f"    {line}\n" for line in lines), end="")


if __name__ == "__main__":
    main()

"""In TCP mode a connection that gets its answer is slow, and only an unusual silence counts as unanswered."""

import math
import random
from collections import Counter

import pytest

from controller.balancers.haproxy.sessions import Session
from controller.balancers.haproxy.silences import BackendSilences, ServerReading
from metrics.observation import ANSWER_S

SERVERS = ("d0", "d1", "d2")
QUICK_S = 0.02
TIMEOUT_S = 60.0
FAULT_AT_S = 200


def unanswered_by_second(usual, faulty, faulty_servers=SERVERS, *, is_timed=True, resets=False):
    """Each server gets five connections a second. `usual` and `faulty` are a share of them and their silence in s."""
    chance = random.Random(1)
    silences = BackendSilences()
    connections = {}
    counts = []
    for now_s in range(FAULT_AT_S + 100):
        for server in SERVERS:
            share, wait_s = faulty if now_s >= FAULT_AT_S and server in faulty_servers else usual
            for number in range(5):
                key = (server, f"{now_s}:{number}")
                connections[key] = (now_s - chance.random(), wait_s if chance.random() < share else QUICK_S)
        over = {
            key: wait_s for key, (start_s, wait_s) in connections.items() if start_s + min(wait_s, TIMEOUT_S) <= now_s
        }
        connections = {key: times for key, times in connections.items() if key not in over}
        ends = Counter((server, wait_s <= TIMEOUT_S) for (server, _), wait_s in over.items())
        aborted = {server: ends[server, False] + resets * ends[server, True] for server in SERVERS}
        readings = {server: ServerReading(5, aborted[server], ends[server, True] > 0) for server in SERVERS}
        sessions = {key: Session(key[0], int(now_s - start_s)) for key, (start_s, _) in connections.items()}
        silent = {key: session for key, session in sessions.items() if session.age_s >= ANSWER_S}
        unanswered = silences.update(readings, silent, dict.fromkeys(over, False), now_s, is_timed=is_timed)
        counts.append(unanswered.open + unanswered.aborted)
    return counts


@pytest.mark.parametrize("usual", [(0.2, 3.0), (0.2, 30.0), (0.5, 10.0), (1.0, 5.0)])
@pytest.mark.parametrize("resets", [False, True])
def test_silences_that_a_backend_always_has_do_not_count(usual, resets):
    """That holds from the first reading on, and also if the clients reset their connections after the answer."""
    counts = unanswered_by_second(usual, usual, resets=resets)
    assert sum(counts, Counter()).total() <= 2


@pytest.mark.parametrize("servers", [SERVERS, ("d2",)])
@pytest.mark.parametrize("resets", [False, True])
def test_servers_that_become_slow_count_only_until_they_answer(servers, resets):
    """Their durations show the slowness."""
    counts = unanswered_by_second((0.0, 0.0), (1.0, 4.0), servers, resets=resets)
    assert sum(counts[FAULT_AT_S + 5 :], Counter()) == Counter()


def test_a_slow_server_counts_beside_its_peers_if_connections_are_not_timed():
    """Nothing else would show it."""
    counts = unanswered_by_second((0.0, 0.0), (1.0, 4.0), ("d2",), is_timed=False)
    assert counts[-1].keys() == {"d2"}


@pytest.mark.parametrize("servers", [SERVERS, ("d2",)])
@pytest.mark.parametrize(
    ("usual", "share", "within_s"),
    [((0.0, 0.0), 1.0, 3), ((0.0, 0.0), 0.3, 5), ((0.2, 3.0), 0.3, 10), ((0.2, 45.0), 0.3, 65)],
)
def test_connections_that_hang_count(servers, usual, share, within_s):
    """Beside usual silences they count later, and at the latest with their timeout."""
    counts = unanswered_by_second(usual, (share, math.inf), servers)
    assert sum(counts[FAULT_AT_S : FAULT_AT_S + within_s + 1], Counter()).keys() == set(servers)
    assert sum(counts[-20:], Counter()).total() >= 0.6 * share * 100 * len(servers)


def test_a_server_that_answers_nothing_counts_before_the_usual_silence_is_over():
    """Long polls of 45 s do not hide a hang for that long."""
    silences = BackendSilences()
    polls = {(server, "poll"): Session(server, 45) for server in SERVERS}
    silences.update(dict.fromkeys(SERVERS, ServerReading(100, 0, has_answered=True)), polls, {}, 0.0, is_timed=True)
    readings = {server: ServerReading(1, 0, has_answered=server != "d2") for server in SERVERS}
    counts = []
    for now_s in range(20, 25):
        silent = {(server, str(now_s)): Session(server, 2) for server in SERVERS}
        counts.append(silences.update(readings, silent, {}, now_s, is_timed=True).open)
    assert sum(counts, Counter()).keys() == {"d2"}

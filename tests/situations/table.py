"""The table of situations: servers, what happens to them, and what users must get.

A row says nothing of how IACE gets there; `situation.Situation` describes its fields. To run one by itself:

    pytest tests/situations -k "counters and only_errors"

`known_limits` returns what IACE misses today. Once it meets such a row, delete the row's `limit`.
"""

from dataclasses import replace
from typing import NamedTuple

from metrics.excuses import Excuse
from testbed.simulated.logging_servers import LeastTime, UnknownMethod
from testbed.simulated.queueing_servers import FAULTS, Client, Fault, Mix, Service, idle, late
from testbed.simulated.situation import ALWAYS, Change, Risk, Situation, Source, Visit, Want

COUNTERS, LOG, PROMETHEUS, TABLE = Source


def seconds(counters=None, log=None, prometheus=None, table=None, *, live=None, scraped=None):
    """The times by source; `live` stands for counters and log, `scraped` for the other two."""
    times = (counters or live, log or live, prometheus or scraped, table or scraped)
    return {source: time_s for source, time_s in zip(Source, times, strict=True) if time_s}


def found(name, service, changes, within, **fields):
    """The first server is bad, and must be drained."""
    changes = (Change(changes),) if isinstance(changes, Fault) else tuple(changes)
    return Situation(name, Risk.MISS, service, changes, within, **{"bad": (1,), "want": Want.DRAINED, **fields})


def harmless(name, service, changes, lasting, **fields):
    """No server may be drained or blamed, except those in `bad`."""
    return Situation(name, Risk.HARM, service, tuple(changes), lasting, **fields)


def everyone(service):
    """The numbers of all servers."""
    return tuple(range(1, service.servers + 1))


SHOP = idle(20)
FEW_WORKERS = Service(1, 6, 4, 0.04, 8.0, "steady", length_s=0.0)  # as SHOP
TEN = idle(20, servers=10, rate=6.0)
PAGES = idle(80, servers=5, rate=12.0)
ONLY_ERRORS, HANGS, NOT_FOUND = Fault(errors=1.0), Fault(stuck=1.0), Fault(wrong=1.0)
REFUSES, DOWN, ERROR_PAGE = Fault(refuses=True), Fault(is_down=True), Fault(wrong=1.0, status=200)

ERRORS = [
    found("only errors", SHOP, ONLY_ERRORS, seconds(live=2, scraped=75), signal="errors", healthy_s=20, is_quick=True),
    found("30 % errors", SHOP, Fault(errors=0.3), seconds(6, 5, scraped=75), signal="errors"),
    found("5 % errors", TEN, Fault(errors=0.05), seconds(45, 90, scraped=300), signal="errors"),
    found("refused connections", SHOP, REFUSES, seconds(live=6), signal="errors"),
    found("only errors behind retries", replace(SHOP, balance="tuned"), ONLY_ERRORS, seconds(10), signal="errors"),
    found(
        "only errors at ten requests a minute",
        idle(20, servers=4, rate=1 / 6),
        ONLY_ERRORS,
        seconds(live=120, scraped=300),
        healthy_s=120,
    ),
    found(
        "a crash every twelve seconds",
        idle(20, rate=10.0),
        [Change(ONLY_ERRORS, (1,), at_s, at_s + 1) for at_s in (0, 12, 24)],
        seconds(live=36),
        limit="A server that fails for a second now and then may only be reported.",
    ),
    found(
        "some errors soon after the drain of another server",
        TEN,
        [Change(ONLY_ERRORS, (5,)), Change(Fault(errors=0.3), from_s=13)],
        seconds(21, 19),
        bad=(1, 5),
    ),
    *(
        found(
            f"two servers fail {apart_s} s apart",
            idle(20, servers=8, rate=11.0),
            [Change(Fault(errors=0.5)), Change(Fault(errors=0.5), (2,), apart_s)],
            seconds(live=40 + apart_s, scraped=210),
            bad=(1, 2),
            healthy_s=30,
        )
        for apart_s in (5, 8, 20)
    ),
    found(
        "errors of a server that was always slower",
        SHOP,
        [Change(late(60), from_s=ALWAYS), Change(Fault(errors=0.5, late_s=0.06))],
        seconds(live=10),
    ),
    found(
        "errors since a restart",
        SHOP,
        [Change(DOWN, from_s=0, until_s=20), Change(ONLY_ERRORS, from_s=20)],
        seconds(live=30, prometheus=120),
    ),
    found("errors of one of two servers", idle(20, servers=2), ONLY_ERRORS, seconds(live=10), want=Want.RELIEVED),
    found(
        "errors that end",
        SHOP,
        [Change(ONLY_ERRORS, until_s=20)],
        seconds(live=200),
        want=Want.READMITTED,
        healthy_s=20,
    ),
    *(
        harmless(
            f"{what} at {rate:g} requests a second",
            service := idle(20, rate=rate),
            [Change(fault, everyone(service) if is_shared else (1,), 0, for_s)],
            seconds(live=for_s + 10),
        )
        for rate in (5.0, 30.0)
        for what, fault, is_shared, for_s in (
            ("one second of errors", ONLY_ERRORS, False, 1),
            ("a pause of two seconds", late(1000), False, 2),
            ("5 % errors of all servers", Fault(errors=0.05), True, 20),
            ("only errors of all servers", ONLY_ERRORS, True, 20),
            ("all servers 150 ms late", late(150), True, 20),
        )
    ),
    harmless(
        "a minute of errors of all servers",
        SHOP,
        [Change(Fault(errors=0.3), everyone(SHOP), 0, 60)],
        seconds(scraped=120),
    ),
    *(
        harmless(
            f"a rolling restart of {down_s} s at {rate:g} requests a second",
            idle(20, rate=rate),
            [Change(REFUSES, (number + 1,), 6 * number, 6 * number + down_s) for number in range(6)],
            seconds(live=40),
        )
        for rate, down_s in ((2.0, 3), (10.0, 1), (10.0, 2), (10.0, 3), (100.0, 3))
    ),
]

HANGING = [
    found("a server hangs", FEW_WORKERS, HANGS, seconds(5, 8), signal="unanswered", healthy_s=20, is_quick=True),
    found(
        "a server hangs and its metrics stand still", FEW_WORKERS, HANGS, seconds(prometheus=120), signal="unanswered"
    ),
    found(
        "a server hangs and is named",
        replace(FEW_WORKERS, is_sticky=True),
        HANGS,
        seconds(prometheus=120),
        want=Want.NAMED,
    ),
    found(
        "a server hangs where its clients may have left",
        replace(FEW_WORKERS, is_sticky=True),
        HANGS,
        seconds(scraped=300),
        limit="With Prometheus alone, a drain for a hang may need a gauge of open requests, as in Kubernetes.",
    ),
    found(
        "a server hangs behind leastconn",
        Service(0, 10, 2, 0.1, 4.0, "steady", "leastconn", length_s=400.0),
        HANGS,
        seconds(130),
        signal="unanswered",
        healthy_s=30,
    ),
    found(
        "a server hangs behind an unknown balancer until clients give up",
        FEW_WORKERS,
        HANGS,
        seconds(log=17),
        healthy_s=20,
        balancer=UnknownMethod,
    ),
    found(
        "a server hangs behind an unknown balancer",
        FEW_WORKERS,
        HANGS,
        seconds(log=8),
        healthy_s=20,
        balancer=UnknownMethod,
        limit="A hung pod, or a hung server with sticky clients, is drained only once its requests time out.",
    ),
    found("a server hangs behind least_time", FEW_WORKERS, HANGS, seconds(log=60), healthy_s=20, balancer=LeastTime),
    found(
        "a server stops for 3 s in every 20",
        FEW_WORKERS,
        [Change(HANGS, (1,), at_s, at_s + 3) for at_s in range(0, 300, 20)],
        seconds(live=150, scraped=300),
    ),
    found(
        "a server stops for 2 s in every 15",
        FEW_WORKERS,
        [Change(HANGS, (1,), at_s, at_s + 2) for at_s in range(0, 180, 15)],
        seconds(live=180),
    ),
    harmless(
        "all servers stop for 2 s in turn",
        FEW_WORKERS,
        [Change(HANGS, (turn % 6 + 1,), 4 * turn, 4 * turn + 2) for turn in range(50)],
        seconds(live=200),
    ),
]

SLOWNESS = [
    found("150 ms late", TEN, late(150), seconds(8, 4, scraped=120), signal="slow"),
    found("half a second late", SHOP, late(500), seconds(log=4), healthy_s=20, is_quick=True),
    found("40 ms late", TEN, late(40), seconds(live=60, scraped=240), signal="slow"),
    found("27 ms late", TEN, late(27), seconds(live=123)),
    found("five times as slow", FEW_WORKERS, Fault(times=5.0), seconds(20, 4, scraped=150), signal="slow"),
    found(
        "five times as slow behind least_time",
        replace(FEW_WORKERS, load=0.05),
        Fault(times=5.0),
        seconds(log=40),
        healthy_s=20,
        balancer=LeastTime,
    ),
    found(
        "one of two servers is slow",
        replace(FEW_WORKERS, servers=2),
        Fault(times=5.0),
        seconds(20, 9),
        want=Want.RELIEVED,
    ),
    found("12 ms late in a service of 3 ms", idle(3, rate=40.0), late(12), seconds(25, 20)),
    found("820 ms late at a request every five seconds", idle(80, 5, 0.2), late(820), seconds(280), healthy_s=200),
    found("lost packets", idle(9, servers=4, rate=4.5), late(240, share=0.125), seconds(40, 90)),
    *(
        found(
            f"five times as slow at {rate:g} requests a second",
            Service(7, 4, 32, rate * 0.45 / 32, rate, "steady"),
            Fault(times=5.0),
            seconds(within_s),
            healthy_s=200,
        )
        for rate, within_s in ((0.3, 90), (0.1, 150))
    ),
    found(
        "twice as slow in a full service behind leastconn",
        Service(43030, 30, 4, 0.95, 4.0, "reports", "tuned", quiet_s=110.0),
        Fault(times=2.0),
        seconds(240),
        want=Want.NAMED,
        healthy_s=150,
    ),
    found(
        "slow after a slow database",
        TEN,
        [Change(late(300), everyone(TEN), 0, 70), Change(late(150), from_s=100)],
        seconds(live=120),
    ),
    found(
        "slow among servers that have all become twice as slow",
        idle(20, servers=10, rate=10.0),
        [
            *(Change(late(16 + number), (number,)) for number in range(1, 11) if number != 4),
            Change(late(20), (4,), 0, 60),
            Change(late(150), (4,), 60),
        ],
        seconds(120),
        bad=(4,),
    ),
    found(
        "slow beside a server that was always slower",
        TEN,
        [Change(late(60), (3,), ALWAYS), Change(late(60))],
        seconds(live=30),
    ),
    found(
        "slowness that ends",
        idle(20, servers=4, rate=3.0),
        [Change(late(150), until_s=30)],
        seconds(240),
        want=Want.READMITTED,
    ),
    found(
        "half a second late beside peers with 1.2 s",
        Service(0, 4, 16, 0.3, 4.0, "steady"),
        late(500),
        seconds(150, prometheus=150),
        want=Want.SHOWN,
        healthy_s=150,
    ),
    harmless(
        "always slower than its peers",
        SHOP,
        [Change(Fault(times=4.0), from_s=ALWAYS)],
        seconds(live=45, scraped=300),
        excuse=dict.fromkeys((COUNTERS, LOG, PROMETHEUS), Excuse.ALWAYS_SLOWER),
    ),
    harmless(
        "the peers become far quicker",
        PAGES,
        [Change(Fault(times=0.025), (2, 3, 4, 5))],
        seconds(220, 30, prometheus=300),
        excuse={COUNTERS: Excuse.OVERTAKEN, LOG: Excuse.OVERTAKEN},
    ),
]

SMALL = idle(20, servers=4, rate=6.0)
RESTART = Change(DOWN, until_s=20)
STARTS = [
    *(
        harmless(name, SMALL, [RESTART, *changes], seconds(live=245, scraped=330))
        for name, changes in {
            "cold code and then a cold cache": [
                Change(Fault(times=15.0), from_s=20),
                Change(Fault(times=3.0), from_s=180),
            ],
            "a quarter of the requests miss a cold cache": [Change(late(120, share=0.25), from_s=20)],
        }.items()
    ),
    harmless(
        "cold code after a restart of two seconds",
        SMALL,
        [Change(REFUSES, until_s=2), Change(Fault(times=5.0), from_s=2)],
        seconds(live=40, prometheus=120),
    ),
    harmless(
        "a server with a cold cache joins soon after IACE's start",
        SMALL,
        [Change(DOWN, from_s=ALWAYS), Change(Fault(times=2.2))],
        seconds(live=240, scraped=300),
    ),
    found(
        "too slow for a cold cache",
        SMALL,
        [RESTART, Change(Fault(times=8.0), from_s=20)],
        seconds(live=215, scraped=285),
    ),
    found(
        "three times as slow since a restart, and no quicker",
        SMALL,
        [RESTART, Change(Fault(times=3.0), from_s=20)],
        seconds(live=400, scraped=450),
    ),
    harmless(
        "a very slow start that keeps getting quicker",
        SMALL,
        [RESTART, *(Change(Fault(times=1.0 + 14.0 * 0.88**step), from_s=20 + 30 * step) for step in range(14))],
        seconds(live=400, scraped=450),
    ),
    found(
        "ten times as slow, with a lost worker every two minutes",
        SMALL,
        [
            change
            for at_s in (0, 120, 240)
            for change in (Change(REFUSES, from_s=at_s), Change(Fault(times=10.0), from_s=at_s + 2))
        ],
        seconds(live=200, prometheus=345),
    ),
    found(
        "slow soon after a warm-up",
        SMALL,
        [RESTART, Change(late(150), from_s=225)],
        seconds(250, 235, scraped=330),
    ),
]

UNSEEN_ERRORS = "Error pages with status 200 count as good answers."
STATUSES = [
    *(
        found(
            f"status {status} in place of {usual}",
            idle(20, 5, 12.0, status=usual),
            Fault(wrong=1.0, status=status),
            seconds(within_s, 6 * (usual == 200), scraped=75),
            healthy_s=20,
            signal="rejected",
        )
        for usual, status, within_s in ((200, 404, 3), (200, 307, 3), (302, 404, 15))
    ),
    found("only 404 at a request every five seconds", idle(80, 5, 0.2), NOT_FOUND, seconds(280), healthy_s=200),
    *(
        harmless(
            f"one client exceeds its rate limit at its server after {healthy_s} s",
            PAGES,
            [Visit(Client(40.0, status=429, server="web1"))],
            seconds(100),
            healthy_s=healthy_s,
        )
        for healthy_s in (20, 80)
    ),
    found(
        "a short error page with status 200",
        idle(80, 4, 12.0),
        ERROR_PAGE,
        seconds(20),
        want=Want.NAMED,
        healthy_s=40,
        keeps=(1,),
        limit=UNSEEN_ERRORS,
    ),
    found(
        "slow during a scan for missing pages",
        PAGES,
        [Visit(Client(90.0, status=404)), Change(late(820), from_s=20)],
        seconds(30, 40),
    ),
    *(
        harmless(
            f"all but one of {size} servers answer {status}{'' if is_counted else ', not counted by server'}",
            idle(80, size, 12.0, counts_statuses=is_counted),
            [
                Change(Fault(wrong=1.0, status=status), others := tuple(range(2, size + 1))),
                Change(Fault(times=2.5), from_s=220),
            ],
            seconds(260),
            bad=others,
        )
        for size, status, is_counted in ((3, 404, True), (2, 302, True), (3, 429, False), (2, 429, False))
    ),
    harmless("one second of 404", PAGES, [Change(NOT_FOUND, until_s=1)], seconds(live=15), healthy_s=20, is_quick=True),
    harmless(
        "a default page beside servers that redirect by design",
        idle(80, 4, 12.0, status=302),
        [Change(ERROR_PAGE)],
        seconds(live=80, scraped=150),
        bad=(1,),
        healthy_s=20,
    ),
    harmless(
        "a server has always redirected",
        PAGES,
        [Change(Fault(wrong=1.0, status=301), from_s=ALWAYS)],
        seconds(live=10, scraped=90),
        excuse={COUNTERS: Excuse.ALWAYS_REJECTING},
        healthy_s=20,
    ),
]

STICKY = replace(PAGES, is_sticky=True)
CLIENTS = [
    *(
        harmless(
            f"one client has {rate:g} exports a second",
            idle(20, rate=15.0, is_sticky=True),
            [Visit(Client(rate, 9.0, server="web1"))],
            seconds(live=90, prometheus=300),
            excuse={COUNTERS: Excuse.ONE_CLIENT},
        )
        for rate in (0.45, 1.0)
    ),
    harmless(
        "one client gets errors", SHOP, [Visit(Client(3.0, status=500, server="web1"))], seconds(log=30), healthy_s=20
    ),
    *(
        found(
            f"10 % errors beside a client with {rate:g} errors a second at all servers",
            SMALL,
            [Visit(Client(rate, status=500), from_s=ALWAYS), Change(Fault(errors=0.1))],
            seconds(log=60),
        )
        for rate in (3.0, 15.0)
    ),
    harmless("one client gets errors at all servers", SMALL, [Visit(Client(6.0, status=500))], seconds(log=60)),
    harmless(
        "one client sends many slow requests",
        replace(SMALL, is_sticky=True),
        [Visit(Client(4.0, 0.5, server="web1"))],
        seconds(log=40, prometheus=300),
    ),
    found(
        "a drain only moves the slow requests of one client",
        replace(SMALL, is_sticky=True),
        [Change(Fault()), Visit(Client(4.0, 0.5, server="web1"))],
        seconds(60),
        want=Want.READMITTED,
    ),
    harmless(
        "the peers get busy clients",
        idle(80, 3, 6.0),
        [Visit(Client(30.0, 0.002, server=name)) for name in ("web2", "web3")],
        seconds(live=30, scraped=150),
    ),
    *(
        found(
            f"one client has {what} during the trial of its server",
            SMALL,
            [Change(fault, until_s=45), Visit(client, from_s=50)],
            seconds(log=150),
            want=Want.READMITTED,
        )
        for what, fault, client in (
            ("errors", ONLY_ERRORS, Client(1.0, status=500, server="web1")),
            ("slow requests", late(300), Client(1.0, 2.0, server="web1")),
        )
    ),
    found("all clients of a server wait", STICKY, late(150), seconds(22, 20, 120), want=Want.RELIEVED),
]

SITE = Service(0, 4, 4, 0.01, 4.5, "steady", length_s=400.0)
REPORTS = (Mix(0.02, 1.0, 1.5),)  # too short to look like a hang
QUERIES = (Mix(0.12, 0.02, 0.15), Mix(0.02, 0.5, 4.5))
WITH_QUERIES = replace(SITE, load=0.003 * 4.5 / 4, mix=QUERIES)
LOST_WORKERS = "A server that has lost most of its workers may be found only after minutes, if few requests are long."
QUEUES = [
    *(
        found(
            f"one worker left, with queries, seed {seed}",
            replace(WITH_QUERIES, seed=seed),
            FAULTS["most workers stuck"],
            seconds(120),
            limit=LOST_WORKERS if seed in (0, 6) else "",
        )
        for seed in range(10)
    ),
    *(
        found(f"250 ms late, with queries, seed {seed}", replace(WITH_QUERIES, seed=seed), late(250), seconds(60))
        for seed in range(3)
    ),
    *(
        harmless(
            f"long queries at servers with {workers} workers",
            replace(WITH_QUERIES, workers=workers, load=0.003 * 4.5 / workers),
            [],
            seconds(325),
        )
        for workers in (1, 2, 4)
    ),
    *(
        harmless(
            f"reports at servers with {workers} workers",
            replace(SITE, workers=workers, load=0.04 / workers, mix=REPORTS),
            [],
            seconds(125, 45),
        )
        for workers in (1, 4)
    ),
    harmless(
        "one request of 5 s at a single worker",
        replace(SITE, workers=1, rate=3.5, load=0.35),
        [Visit(Client(1.0, 5.0, server="web1"), until_s=1)],
        seconds(live=15),
        healthy_s=20,
    ),
    harmless(
        "the backlog after a request of 2.5 s",
        replace(SITE, workers=1, rate=4.0, load=0.4),
        [Visit(Client(1.0, 2.5, server="web1"), until_s=1)],
        seconds(live=20),
    ),
    *(
        harmless(f"traffic rises at {service.servers} single workers, seed {service.seed}", service, [], seconds(95))
        for service in (
            Service(41182, 30, 1, 0.3, 4.0, balance="leastconn", quiet_s=110.0),
            Service(45054, 16, 1, 0.5, 4.0, "wide", quiet_s=110.0),
            Service(45066, 6, 1, 0.5, 4.0, "wide", quiet_s=110.0),
            Service(47124, 30, 1, 0.5, 4.0, "wide", quiet_s=110.0, surge=1.8),
        )
    ),
    harmless("durations vary widely", Service(45170, 16, 2, 0.1, 4.0, "wide"), [], seconds(live=85)),
    harmless(
        "twice as slow in a nearly full service",
        Service(seed=3, length_s=140.0),
        [Change(Fault(times=2.0))],
        seconds(live=70),
        bad=(1,),
        healthy_s=70,
    ),
    *(
        harmless(f"{name} at {rate:g} requests a second", idle(took_ms, 10, rate, **fields), [], seconds(165, 30))
        for rate in (1.0, 10.0)
        for name, took_ms, fields in (
            ("ordinary requests", 20, {}),
            ("a heavy tail", 45, {"work": "wide", "mix": (Mix(0.003, 2.0, 2.0),)}),
            ("a quick and a slow route", 20, {"mix": (Mix(0.5, 100.0 / 1000, 0.35),)}),
        )
    ),
]


CAPACITY = [
    *(
        harmless(
            f"long reports fill all servers to {load:.0%} behind {balance}".replace("%", " %"),
            Service(seed=3, load=load, balance=balance, quiet_s=100.0, length_s=260.0),
            [],
            seconds(185),
        )
        for load in (0.7, 0.85)
        for balance in ("roundrobin", "tuned")
    ),
    *(
        found(
            f"{fault} half a minute after {shared_name} of all servers",
            service := Service(servers=8, workers=64, rate=11.0, load=load, work="steady"),
            [Change(shared, everyone(service), 0, 70), Change(FAULTS[fault], from_s=100)],
            # After shared errors, the spread of the durations is less certain, and slowness must last for longer.
            seconds(125 if shared.errors and "slow" in fault else 112),
            healthy_s=85,
        )
        for shared_name, shared in (("0.3 s", late(300)), ("1.5 s", late(1500)), ("errors", Fault(errors=0.2)))
        for load, fault in ((0.004, "0.5 s late"), (0.004, "30 % errors"), (0.02, "five times as slow"))
    ),
]

LIMITS = [
    found(
        "3 ms late in a service of 3 ms",
        idle(3, 4, 20.0),
        late(3),
        seconds(120),
        limit="Differences below 5 ms are not found, since counters have whole milliseconds.",
    ),
    found(
        "one request in eight is 60 ms late",
        SHOP,
        late(60, share=0.125),
        seconds(240, scraped=300),
        limit="Occasional small delays are missed, such as 80 ms instead of 20 ms on one request in eight.",
    ),
    found(
        "1.35 times as slow",
        idle(100, 4, 5.0),
        Fault(times=1.35),
        seconds(300, scraped=420),
        limit="A server that takes up to 1.4 times as long as its peers is not drained.",
    ),
    found(
        "only errors at a request a minute",
        idle(20, 4, 1 / 60),
        ONLY_ERRORS,
        seconds(300, scraped=420),
        limit="A server with about one request a minute is not judged.",
        missed_by=(COUNTERS, PROMETHEUS),
    ),
    found(
        "errors of a single server",
        idle(20, 1),
        ONLY_ERRORS,
        seconds(live=30, prometheus=120),
        want=Want.RELIEVED,
        limit="The only server of a service has no peers, and keeps its requests.",
    ),
    found(
        "an error page with status 200",
        idle(80, 4, 6.0),
        ERROR_PAGE,
        seconds(live=60, scraped=180),
        limit=UNSEEN_ERRORS,
    ),
    found(
        "most servers answer 404",
        PAGES,
        [Change(NOT_FOUND, (1, 2, 3))],
        seconds(live=15, scraped=120),
        bad=(1, 2, 3),
        keeps=(1, 2, 3),
        healthy_s=20,
        limit="If most servers begin to reject requests, they may all stay, since the rest might not take the load.",
    ),
    found(
        "a fifth of the requests get 404",
        PAGES,
        Fault(wrong=0.2),
        seconds(100),
        limit="A server that rejects a fifth of its requests is not drained, since clients may ask for missing pages.",
    ),
    found(
        "404 in place of redirects, soon after IACE's start",
        idle(20, 5, 12.0, status=302),
        NOT_FOUND,
        seconds(log=15),
        healthy_s=20,
    ),
    found(
        "slow from the start",
        SHOP,
        [Change(Fault(times=5.0), from_s=ALWAYS)],
        seconds(live=45, scraped=120),
        limit="A server that has been slow since IACE first saw it is not drained, since it may be slower by design.",
    ),
    found(
        "slow after a restart",
        SHOP,
        [Change(DOWN, until_s=20), Change(Fault(times=5.0), from_s=20)],
        seconds(live=120, prometheus=150),
        limit="Slowness right after a start is found late, since servers may [warm up](../detection.md#after-a-start).",
    ),
    found(
        "a slow tail where clients stay with their server",
        STICKY,
        late(900, share=0.05),
        seconds(70),
        limit="Where clients stay with their server, a few slow requests do not drain it: one client may send them.",
    ),
]

SITUATIONS = (*ERRORS, *HANGING, *SLOWNESS, *STARTS, *STATUSES, *CLIENTS, *QUEUES, *CAPACITY, *LIMITS)


class Limit(NamedTuple):
    """What IACE misses today, and with which sources."""

    sentence: str
    sources: tuple[Source, ...]


def known_limits() -> list[Limit]:
    """The limits for the manual, in the order of the table; tests check that each still holds."""
    sources: dict[str, set[Source]] = {}
    for situation in SITUATIONS:
        if situation.limit:
            sources.setdefault(situation.limit, set()).update(filter(situation.is_missed, situation.seconds))
    return [Limit(sentence, tuple(own for own in Source if own in missed)) for sentence, missed in sources.items()]

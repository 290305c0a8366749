"""The progress of a run on standard error."""

import io
from collections import deque
from pathlib import Path
from types import SimpleNamespace

import pytest
from rich.console import Console

from controller.views.report.progress import (
    LINES,
    REDRAW_S,
    SIGN_OF_LIFE_S,
    RunConsole,
    RunStatus,
    live_view,
    summary,
)
from controller.views.report.rich_console import PLAIN_WIDTH, rich_console
from controller.views.report.run_record import KpiHistory
from metrics.kpi import CATALOGUE, FLEET_CATALOGUE
from state.exit_codes import CheckResult, CheckStatus, ExitCode, Outcome, PhaseResult
from state.machine.event import Event, EventKind, Phase


class Terminal(io.StringIO):
    """A stream that claims to be a terminal."""

    def isatty(self):
        return True


class ClosedStream(io.StringIO):
    """A stream whose reader has ended."""

    def write(self, _text):
        raise BrokenPipeError(32, "ClosedStream pipe")


class Clock:
    """A clock that advances by `step_s` at every reading."""

    def __init__(self, step_s):
        self.now_s, self.step_s = 0.0, step_s

    def __call__(self):
        self.now_s += self.step_s
        return self.now_s


@pytest.fixture(autouse=True)
def plain_terminal(monkeypatch):
    """The environment of the test's own terminal has no effect."""
    for name in ("NO_COLOR", "FORCE_COLOR", "TTY_COMPATIBLE", "TTY_INTERACTIVE", "COLUMNS", "LINES"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TERM", "xterm-256color")


def history(ticks):
    series = {name: [0.96] * ticks for name in ("coherence", "gas", "rsi")}
    return KpiHistory([float(tick) for tick in range(ticks)], [Phase.GOVERNING] * ticks, series)


def play(console, record, ticks=40):
    """A short run with the same calls as the loop."""
    with console:
        console.phase_started(Phase.PHASE_I, 10)
        console.phase_ended(record.phases[0])
        console.phase_started(Phase.GOVERNING, ticks)
        for tick in range(1, ticks + 1):
            console.tick(history(tick), ["n07"])
        for item in record.events:
            console.event(item.event)
        console.finish(record, [Path("reports/report.json")])


def text(renderable, width=PLAIN_WIDTH):
    console = Console(file=io.StringIO(), width=width, markup=False, highlight=False)
    console.print(renderable)
    return console.file.getvalue()


def test_a_pipe_gets_one_line_for_each_milestone(eventful_run):
    """Without a terminal there are lines and a summary, and no escape sequence."""
    stream = io.StringIO()
    play(RunConsole(CATALOGUE, stream=stream, clock=Clock(0.001)), eventful_run)
    output = stream.getvalue()
    assert "\x1b" not in output
    lines = output.splitlines()
    assert lines[0] == "PHASE_I: core initialisation, 10 ticks"
    assert lines[1] == "PHASE_I passed: 2 of 2 checks passed"
    assert "[331 s] n07 is isolated (verified)" in lines
    assert "[470 s] trial 1 is kept: coherence 0.930, I_eff 0.040" in lines
    assert not any("was carried out" in line for line in lines)
    assert "\nCOHERENT_LOCK, exit code 0" in output
    assert "report in reports: report.json" in output


def test_a_pipe_gets_no_line_break_within_a_sentence(healthy_run):
    """A path or a command in a pipeline's log can be pasted."""
    stream = io.StringIO()
    folder = Path("reports of " * 20)
    RunConsole(CATALOGUE, stream=stream).finish(healthy_run, [folder / "report.json"])
    assert f"report in {folder}: report.json" in stream.getvalue().splitlines()


def test_a_pipe_gets_a_status_line_regularly(healthy_run):
    """During a long window there is one line every thirty seconds."""
    stream = io.StringIO()
    play(RunConsole(CATALOGUE, stream=stream, clock=Clock(SIGN_OF_LIFE_S / 10)), healthy_run, ticks=41)
    signs = [line for line in stream.getvalue().splitlines() if line.startswith("GOVERNING: tick")]
    assert (signs[0], len(signs)) == ("GOVERNING: tick 11 of 41, coherence 0.960, gas 0.960, rsi 0.960", 4)


def test_a_daemons_status_line_has_the_current_state(healthy_run):
    """The state may have changed since the connection, for example after a rollback."""
    stream = io.StringIO()
    console = RunConsole(CATALOGUE, stream=stream, clock=Clock(SIGN_OF_LIFE_S))
    console.phase_started(Phase.HEALING)
    for _ in range(3):
        console.tick(healthy_run.history)
    state = healthy_run.history.phases[-1]
    assert state is not Phase.HEALING
    assert stream.getvalue().splitlines()[-1].startswith(f"{state}, coherence")


def test_a_daemon_of_servers_logs_its_status_only_on_changes():
    """A share that moves within its limits is no change."""
    stream = io.StringIO()
    console = RunConsole(FLEET_CATALOGUE, system="fleet", stream=stream, clock=Clock(SIGN_OF_LIFE_S))
    console.phase_started(Phase.GOVERNING)
    for errors, out in [(0.0, []), (0.0, []), (0.001, []), (0.3, []), (0.4, []), (0.0, ["web1"]), (0.0, ["web1"])]:
        console.tick(SimpleNamespace(values={"error_ratio": [errors]}, phases=[Phase.GOVERNING]), out)
    assert stream.getvalue().count("watching;") == 3


def test_a_terminal_gets_a_live_view(eventful_run):
    """The view is redrawn in place, and the cursor is visible again at the end."""
    stream = Terminal()
    play(RunConsole(CATALOGUE, stream=stream, clock=Clock(0.01)), eventful_run)
    output = stream.getvalue()
    assert output.count("\x1b[?25l") == output.count("\x1b[?25h") == 1
    assert "\x1b[32m" in output
    assert "PHASE_I: core initialisation, 10 ticks" not in output


def test_the_live_view_is_redrawn_at_most_eight_times_a_second(healthy_run):
    """Faster ticks are not drawn."""
    redraws = []
    console = RunConsole(CATALOGUE, stream=Terminal(), clock=Clock(REDRAW_S / 50))
    with console:
        console.phase_started(Phase.GOVERNING, 500)
        console._live.update = lambda *_args, **_options: redraws.append(1)
        for _ in range(500):
            console.tick(healthy_run.history)
    assert len(redraws) == 10


def test_an_exception_restores_the_terminal():
    """The cursor is visible again."""
    stream = Terminal()
    with pytest.raises(KeyboardInterrupt), RunConsole(CATALOGUE, stream=stream):
        raise KeyboardInterrupt
    assert stream.getvalue().count("\x1b[?25h") == 1


def test_no_color_is_honoured(eventful_run, monkeypatch):
    """With NO_COLOR set a terminal gets no colour."""
    monkeypatch.setenv("NO_COLOR", "1")
    stream = Terminal()
    play(RunConsole(CATALOGUE, stream=stream, clock=Clock(0.01)), eventful_run)
    for colour in ("\x1b[32m", "\x1b[31m", "\x1b[33m"):
        assert colour not in stream.getvalue()


def test_a_dumb_terminal_gets_lines(healthy_run, monkeypatch):
    """A terminal that cannot redraw gets lines."""
    monkeypatch.setenv("TERM", "dumb")
    stream = Terminal()
    play(RunConsole(CATALOGUE, stream=stream, clock=Clock(0.001)), healthy_run)
    assert "PHASE_I passed: 2 of 2 checks passed" in stream.getvalue()
    assert "\x1b" not in stream.getvalue()


def test_a_closed_standard_error_does_not_stop_the_run(eventful_run):
    """A broken or closed standard error is ignored."""
    play(RunConsole(CATALOGUE, stream=ClosedStream(), clock=Clock(0.01)), eventful_run)
    closed = io.StringIO()
    closed.close()
    play(RunConsole(CATALOGUE, stream=closed, clock=Clock(0.01)), eventful_run)


def test_the_live_view_shows_the_status(eventful_run):
    """It has the phases, KPIs with limits, the state, isolated nodes and the latest events."""
    status = RunStatus(
        CATALOGUE,
        stage=Phase.GOVERNING,
        done=150,
        total=300,
        results={Phase.PHASE_I: eventful_run.phases[0]},
        state=Phase.ISOLATING,
        history=eventful_run.history,
        isolated=["n07"],
        lines=deque(["[331 s] n07 is isolated"]),
    )
    output = text(live_view(status))
    assert "✔ PHASE_I    2 of 2 checks passed" in output
    assert "▶ GOVERNING  ━━━━━━━━━━━━━━━━━━━━━━━━ tick 150 of 300 · gravity-well daemon" in output
    assert "· PHASE_IV   proposals and self-healing" in output
    assert "coherence    0.977   ≥ 0.9" in output
    assert "ISOLATING  isolated 1: n07" in output
    assert "[331 s] n07 is isolated" in output
    empty = text(live_view(RunStatus(CATALOGUE)))
    assert "coherence    unknown ≥ 0.9" in empty


def test_the_live_view_has_only_the_latest_events():
    """Its height is limited."""
    console = RunConsole(CATALOGUE, stream=Terminal())
    for number in range(20):
        console.event(Event(EventKind.SAFE_MODE_LEFT, float(number), {"reason": "quiet"}))
    assert (len(console._status.lines), console._status.lines[-1]) == (LINES, "[19 s] SAFE_MODE left: quiet")


def test_texts_of_a_plant_are_escaped(healthy_run):
    """Markup is displayed as text, and escape sequences are removed, in lines and in the summary."""
    evil = "[bold]\x1b[2J[/nonsense]"
    check = CheckResult("a", CheckStatus.FAILED, evil)
    healthy_run.phases = [PhaseResult(Phase.PHASE_I, (check,))]
    healthy_run.outcome = Outcome(ExitCode.PHASE_I_FAILED, (f"PHASE_I failed: a: {evil}",))
    stream = io.StringIO()
    play(RunConsole(CATALOGUE, stream=stream, clock=Clock(0.001)), healthy_run)
    assert "\x1b" not in stream.getvalue()
    assert "  a failed: [bold] [2J[/nonsense]" in stream.getvalue().splitlines()
    assert "PHASE_I failed: a: [bold] [2J[/nonsense]" in stream.getvalue()


def test_the_summary_counts_checks_and_names_the_verdict(eventful_run):
    """Phases with their checks, KPIs with their limits, isolations, blocked isolations, and the verdict."""
    output = text(summary(eventful_run, []))
    rows = [line.split() for line in output.splitlines()]
    assert any(row[:8] == ["PHASE_III", "field", "security", "passed", "2", "0", "1", "0"] for row in rows)
    assert any(row[:5] == ["coherence", "0.9766", "≥", "0.9", "healthy"] for row in rows)
    for start in (["n03", "c1", "3.25"], ["n07", "c1", "3.25"], ["n08", "1.90", "43", "%"]):
        assert any(row[: len(start)] == start for row in rows)


@pytest.mark.parametrize("width", [40, 60, 80, 100, 160])
def test_a_narrow_terminal_cuts_no_word_and_no_number(eventful_run, width):
    """The summary has fewer columns instead, and the live view wraps."""
    event = "[331 s] " + "n07 is a gravity well, |g| 4.37e-08; " * 3
    status = RunStatus(CATALOGUE, Phase.GOVERNING, 150, 300, history=eventful_run.history, lines=deque([event]))
    for view in (summary(eventful_run, []), live_view(status)):
        words, all_words = ({word for word in text(view, own).split() if word.isascii()} for own in (width, 1000))
        assert {word.rstrip(":") for word in words} <= {word.rstrip(":") for word in all_words}
        assert {"coherence", "n07"} <= words
        assert "…" not in text(view, width)
        assert max(map(len, text(view, width).splitlines())) <= width


def test_a_pipe_has_a_hundred_columns():
    """A summary in a CI log does not depend on the terminal."""
    assert rich_console(io.StringIO()).width == PLAIN_WIDTH

"""swarm monitor: show a run's peers, their layers and contributions, each fragment's newest version, speed and loss.

    swarm monitor                                       the run of your peer
    swarm monitor --initial-peers /ip4/203.0.113.7/...  any run
    swarm monitor --html public/index.html              a page to publish

Peers are counted from their records in the DHT: exactly up to about 2,000, with an error bar beyond. The monitor itself
is not counted and serves nothing. Ends with Ctrl+C; for cron and scripts there are --once, --json and --min-peers (exit
code 1 if there are fewer).
"""

import argparse
import json
import math
import shutil
import sys
import textwrap
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from swarm.errors import JoinError
from swarm.host.output_filter import unfiltered
from swarm.host.program import CommandParser, add_join_timeout, default_home, guarded
from swarm.host.system import clear_screen_code
from swarm.peer.reports.stage_map import Blocks, HeldStage, describe_stages, format_stage, held_stages
from swarm.units import format_count, format_time_left, printable
lazy from swarm.averaging.catch_up.tips import rank_tips
lazy from swarm.config import RunConfig
lazy from swarm.home.home import Home
lazy from swarm.home.saved_run import saved_run
lazy from swarm.network.wire.records import Status
lazy from swarm.observer import Observer, Seen, SwarmSize
lazy from swarm.ui.contributors import contributor_rows
lazy from swarm.ui.peer_summary import format_peer_count, mean_reported_loss, summarize_peer
lazy from swarm.ui.public_page import PublicPage, prepare_page_path
lazy from swarm.ui.run_overview import POLL_S, OverviewReader, RunOverview
lazy from swarm.ui.status import fold_fields

COLUMNS = "{:<16} {:<10} {:>7} {:>7} {:>7} {:>7} {:>6} {:>6}  {}"
WIDTH_WITH_IDS = 128
MAX_PEER_ROWS = 64
STAGES_WIDTH = 79
FLAG = "?"
CHART_COLUMNS = 40
_BLOCKS = "".join(map(chr, range(0x2581, 0x2589)))
_ASCII_BLOCKS = "_.-~=*#@"
BUSY_PERCENT = 80
"""A stage that computes this much is the limit, whatever the others wait for"""
NOTABLE_PERCENT = 20
OVERHEADS = {"line": "waits for the line to the next stage", "rounds": "waits for rounds", "validation": "validates"}


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: watch(options))


def watch(options: argparse.Namespace) -> int:
    html = options.html
    if html is not None:
        prepare_page_path(html)
    peers = options.initial_peers
    stored = None
    if not peers:
        home = Home.open(options.home, exclusive=False)
        peers = [*home.join_maddrs, *home.address_book]
        stored = saved_run(home, options.run_id)
    run_id = stored.run_id if stored else options.run_id
    try:
        observer = Observer(peers, run_id=run_id, home=options.home, join_timeout_s=options.join_timeout_s)
    except JoinError:
        if html is not None and stored is not None:
            _write_stored_page(html, stored, options.home)
        raise
    with observer:
        page = None if html is None else PublicPage(html, observer.run)
        observer.ask_everybody(at_least=max(1, options.min_peers))
        try:
            return _follow(observer, options, page)
        except KeyboardInterrupt:
            return 0  # the ordinary end of watching


def _follow(observer: Observer, options: argparse.Namespace, page: PublicPage | None) -> int:
    history = CountHistory()
    overviews = OverviewReader(observer.run, options.home or default_home())
    overviews.refresh(observer.network, observer.credit())
    while True:
        view = show(observer, options, history, overviews.newest)
        if page is not None:
            blocks = observer.blocks() or overviews.stored_blocks()
            page.write(view, stages_of(observer.seen(), observer.run.fragments), blocks, overviews.newest)
        if view["peers"] < options.min_peers:
            print(f"{view['peers']} peers, fewer than {options.min_peers}", file=sys.stderr)
            return 1
        if options.once:
            return 0
        num_polls = max(1, math.ceil(options.interval / POLL_S))
        for _ in range(num_polls):
            time.sleep(options.interval / num_polls)
            overviews.refresh(observer.network, observer.credit())
        observer.ask_again()


def _write_stored_page(html: Path, run: RunConfig, home: Path) -> None:
    overviews = OverviewReader(run, home)
    overviews.read_stored()
    view = summary(run.run_id, [], num_fragments=run.fragments, overview=overviews.newest)
    PublicPage(html, run).write(view, stages_of([], run.fragments), overviews.stored_blocks(), overviews.newest)
    print(f"{html} now has the last known figures", file=sys.stderr)


def show(
    observer: Observer,
    options: argparse.Namespace,
    history: CountHistory | None = None,
    overview: RunOverview | None = None,
) -> dict[str, Any]:
    size = observer.size()
    seen = observer.seen()
    run = observer.run
    blocks = observer.blocks()
    credit = observer.credit()
    view = summary(
        run.run_id,
        seen,
        num_fragments=run.fragments,
        credit=credit,
        size=size,
        blocks=blocks,
        overview=overview,
        unconfirmed=observer.unconfirmed(),
        flagged=observer.flagged(),
    )
    if options.json:
        print(json.dumps(view), flush=True)
    else:
        is_narrow = sys.stdout.isatty() and shutil.get_terminal_size().columns < WIDTH_WITH_IDS
        lines = table(view, seen, ids=not is_narrow, blocks=blocks)
        if history is not None:
            history.add(view["time"], view["peers"])
            lines[1:1] = history.lines(encoding=sys.stdout.encoding or "ascii")
        if sys.stdout.isatty() and not options.once:
            unfiltered(sys.stdout).write(clear_screen_code())
        print("\n".join(lines) + ("" if options.once else "\n"), flush=True)
    return view


def summary(
    run_id: str,
    seen: Sequence[Seen],
    *,
    num_fragments: int,
    credit: Mapping[str, int] = {},
    size: SwarmSize | None = None,
    blocks: Blocks = (),
    overview: RunOverview | None = None,
    unconfirmed: Mapping[str, int] = {},
    flagged: Collection[str] = (),
) -> dict[str, Any]:
    """What --json prints. Its keys are a contract; `tokens` are those in committed rounds. A peer's `versions` and
    `digests` have an entry for each fragment, null for those that it does not hold. `contributors` are all peers that
    have trained, also those that have left. Without `size`, the peers that answer are counted."""
    overview = overview or RunOverview()
    names = {one.peer_id: one.name for one in overview.contributors if one.peer_id}
    names |= {peer.peer_id: peer.status.name for peer in seen}
    contributors = contributor_rows(credit, names)
    is_final = overview.is_complete and len(overview.contributors) >= len(contributors)
    if is_final or not contributors:  # `credit` may lack the last rounds, and is empty if no holder has answered
        contributors = [one.model_dump() for one in overview.contributors]
    alive = [peer for peer in seen if peer.alive]
    following = [peer for peer in alive if not peer.status.is_dormant]  # the others only keep old states
    fragments, tokens = [], []
    for index in range(num_fragments):
        tips = [tip for peer in following if (tip := peer.status.tip(index)) is not None]
        # anybody can claim a version, whereas credit comes from commits, and one holder alone cannot add any
        proven = [tip for peer in following if peer.peer_id in credit and (tip := peer.status.tip(index)) is not None]
        newest = rank_tips(proven or tips)[0] if tips else None
        tokens.append(newest.tokens if newest else overview.tokens)
        fragments.append(
            {
                "fragment": index,
                "holders": len(tips),
                "version": newest.version if newest else None,
                "digest": newest.digest if newest else None,
            }
        )
    loss = mean_reported_loss(peer.status.loss for peer in alive)
    return {
        "run_id": run_id,
        "peers": len(alive) if size is None else size.peers,
        "tokens": min(tokens, default=0),
        "tokens_per_s": round(sum(peer.status.tokens_per_s for peer in alive), 1),
        "loss": None if loss is None else round(loss, 4),
        "fragments": fragments,
        "peer_list": [
            {
                "peer_id": peer.peer_id,
                **summarize_peer(peer.status),
                "tokens": peer.status.tokens,
                "time_shares": peer.status.time_shares.model_dump() if peer.status.time_shares else None,
                "release": peer.status.release or None,
                "device": peer.status.device or None,
                "flagged": peer.peer_id in flagged,
                "heard_s_ago": round(peer.heard_s_ago, 1),
                "versions": [tip.version if tip else None for tip in peer.status.tips],
                "digests": [tip.digest if tip else None for tip in peer.status.tips],
            }
            for peer in alive
        ],
        "contributors": contributors,
        "unconfirmed": [
            {"peer_id": row["peer_id"], "name": row["name"], "tokens": row["tokens"]}
            for row in contributor_rows(unconfirmed, names)
        ],
        "peers_error": 0 if size is None else size.error,
        "answering": len(alive),
        "time": round(time.time(), 1),
        "stages": [
            {"layers": format_stage(stage.fragments, blocks), "fragments": list(stage.fragments), "names": stage.names}
            for stage in stages_of(seen, num_fragments)
        ],
        **overview.model_dump(exclude={"tokens", "curve", "contributors"}),
    }


def stages_of(seen: Sequence[Seen], num_fragments: int) -> list[HeldStage]:
    statuses = [peer.status for peer in seen if peer.alive and not peer.status.is_dormant]
    return held_stages(((status.name, status.held()) for status in statuses), num_fragments)


def table(view: dict[str, Any], seen: Sequence[Seen], *, ids: bool = True, blocks: Blocks = ()) -> list[str]:
    """The summary as text. Names come from other peers, so control characters are replaced. `ids`: with the peers'
    ids."""
    loss = "?" if view["loss"] is None else f"{view['loss']:.3f}"
    peers = format_peer_count(view["peers"], view["peers_error"])
    holds = "layers" if blocks else "holds"
    lines = [
        f"run {view['run_id']}  peers {peers}  tokens {format_count(view['tokens'])}"
        f"  {format_count(view['tokens_per_s'])} tok/s  loss {loss}",
        *fold_fields("  ".join(_outlook_fields(view)), STAGES_WIDTH).splitlines(),
        "",
        COLUMNS.format("peer", "role", holds, "tokens", "credit", "tok/s", "loss", "heard", "peer id" * ids).rstrip(),
    ]
    credit = {row["peer_id"]: row["tokens"] for row in view["contributors"]}
    flagged = {peer["peer_id"] for peer in view["peer_list"] if peer.get("flagged")}
    shown = sorted(seen, key=lambda peer: peer.peer_id not in flagged)[:MAX_PEER_ROWS]
    for peer in shown:
        status = peer.status
        lines.append(
            COLUMNS.format(
                printable(status.name, max_chars=16),
                _shown_role(status) if peer.alive else "silent",
                span(status.held(), len(view["fragments"]), blocks),
                format_count(status.tokens),
                FLAG * (peer.peer_id in flagged) + format_count(credit.get(peer.peer_id, 0)),
                format_count(status.tokens_per_s),
                "-" if status.loss is None else f"{status.loss:.3f}",
                f"{peer.heard_s_ago:.0f} s",
                peer.peer_id * ids,
            ).rstrip()
        )
    if len(seen) > MAX_PEER_ROWS:
        lines.append(f"and {len(seen) - MAX_PEER_ROWS:,} more, which --json lists")
    if flagged:
        lines.append(f"{FLAG} its updates do not agree with the others' at present")
    unconfirmed = [f"{printable(row['name'])} {format_count(row['tokens'])}" for row in view.get("unconfirmed", ())]
    if unconfirmed:
        lines += textwrap.wrap(f"unconfirmed part of the credit: {', '.join(unconfirmed)}", STAGES_WIDTH)
    lines += _machine_lines([peer.status for peer in shown])
    if 0 < view["answering"] < view["peers"]:
        lines.append(f"speed, loss and holders are those of the {view['answering']:,} that answer the monitor")
    if view.get("is_complete") and not view["answering"]:
        return lines[:2]
    if not seen:
        lines.append("no peer has answered yet")
    stages = describe_stages(stages_of(seen, len(view["fragments"])), blocks)
    lines += ["", *fold_fields("  ".join(stages), STAGES_WIDTH).splitlines()]
    if bottleneck := describe_bottleneck(peer.status for peer in seen if peer.alive):
        lines.append(bottleneck)
    lines += ["", "fragment  version  holders  at this version  digest"]
    for fragment in view["fragments"]:
        index = fragment["fragment"]
        digest = fragment["digest"]
        layers = format_stage([index], blocks) if blocks else ""
        if digest is None:
            lines.append(f"{index:>8}  no peer holds {layers or 'it'}")
            continue
        current = sum(digest in peer["digests"][index : index + 1] for peer in view["peer_list"])
        row = f"{index:>8}  {fragment['version']:>7}  {fragment['holders']:>7}  {current:>15}  {digest[:16]}  {layers}"
        lines.append(row.rstrip())
    return lines


def _machine_lines(statuses: Sequence[Status]) -> list[str]:
    """The peers by release and device, so that a fault that several share stands out."""
    names: dict[str, list[str]] = {}
    for status in statuses:
        machine = " on ".join(filter(None, [status.release, status.device]))
        names.setdefault(printable(machine), []).append(printable(status.name, max_chars=16))
    texts = [f"swarm {machine}: {', '.join(own)}" for machine, own in sorted(names.items())]
    return [line for text in texts for line in textwrap.wrap(text, STAGES_WIDTH, subsequent_indent="  ")]


def _outlook_fields(view: Mapping[str, Any]) -> list[str]:
    fields = []
    if view.get("is_complete"):
        fields.append("complete")
    elif view.get("total_tokens"):
        fields.append(f"{min(99, 100 * view['tokens'] // view['total_tokens'])} % done")
    if view.get("seconds_left"):
        fields.append(f"about {format_time_left(view['seconds_left'])} left")
    if view.get("held_out_loss") is not None:
        fields.append(f"held-out loss {view['held_out_loss']:.3f}")
    if view.get("bits_per_byte") is not None:
        fields.append(f"{view['bits_per_byte']:.3f} bits per byte")
    return fields


def _shown_role(status: Status) -> str:
    if status.leaving:
        return "leaving"
    if status.collects:
        return "collector"
    return "standby" if status.stands_by else status.role


def span(held: Iterable[int], num_fragments: int, blocks: Blocks = ()) -> str:
    """The layers that a peer holds, or without `blocks` its fragments: "all", "1-2", "3", "-" for none."""
    known = sorted(index for index in held if index < num_fragments)
    if not known:
        return "-"
    if len(known) == num_fragments:
        return "all"
    if blocks:
        known = [block + 1 for index in known for block in range(*blocks[index])]
    first, last = known[0], known[-1]
    if last - first + 1 > len(known):  # honest peers hold consecutive fragments, but a status may claim anything
        return f"{len(known)} of them"
    return f"{first}-{last}" if last > first else f"{first}"


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("monitor", __doc__)
    parser.add_argument(
        "--initial-peers",
        nargs="+",
        metavar="MADDR",
        help="peers to connect to, from a join command (default: those that your peer knows)",
    )
    parser.add_home()
    parser.add_argument("--run-id", metavar="ID", help="which run, if several share one network")
    parser.add_argument("--once", action="store_true", help="print once and exit")
    parser.add_argument("--json", action="store_true", help="print one JSON object per update")
    parser.add_argument(
        "--html",
        type=lambda text: Path(text).expanduser(),
        metavar="FILE",
        help="also write a static page at each update, without addresses, text or keys",
    )
    parser.add_argument("--min-peers", type=int, default=0, metavar="N", help="exit with code 1 below N peers")
    parser.add_argument("--interval", type=float, default=3.0, metavar="S", help="seconds between updates (3)")
    add_join_timeout(parser)
    return parser


class CountHistory:
    """The number of peers over time, as a chart of one line.

    It covers all time since the first count in constant memory: when the chart is full, neighboring columns merge.
    A column shows its lowest count, so a short outage stays visible."""

    def __init__(self) -> None:
        self._columns: list[int] = []
        self._counts_per_column = 1
        self._num_counts = 0
        self._first_s = self._last_s = 0.0
        self._highest = 0

    def add(self, time_s: float, peers: int) -> None:
        if self._num_counts == CHART_COLUMNS * self._counts_per_column:
            self._columns = list(map(min, self._columns[::2], self._columns[1::2], strict=False))
            self._counts_per_column *= 2
        if self._num_counts % self._counts_per_column == 0:
            self._columns.append(peers)
        self._columns[-1] = min(self._columns[-1], peers)
        if not self._num_counts:
            self._first_s = time_s
        self._last_s = time_s
        self._highest = max(self._highest, peers)
        self._num_counts += 1

    def lines(self, *, encoding: str) -> list[str]:
        """Draw the chart in the `encoding` of the output stream, with bars that start at zero. There is no chart before
        the second count."""
        if self._num_counts < 2:
            return []
        blocks = _BLOCKS if _BLOCKS.encode(encoding, "ignore").decode(encoding) == _BLOCKS else _ASCII_BLOCKS
        chart = "".join(blocks[(len(blocks) - 1) * peers // max(self._highest, 1)] for peers in self._columns)
        lowest = min(self._columns)
        span = f"{lowest:,}" if lowest == self._highest else f"{lowest:,} to {self._highest:,}"
        return [f"{chart}  {span} peers in {format_time_left(self._last_s - self._first_s)}"]


def describe_bottleneck(statuses: Iterable[Status]) -> str:
    """Say in one line what limits the pipeline. Returns an empty string if no peer reports as a stage."""
    stages = [(printable(status.name, max_chars=16), status.time_shares) for status in statuses if status.time_shares]
    if not stages:
        return ""
    computing, busiest = max((shares.computing, name) for name, shares in stages)
    lost, loser, action = max(
        (getattr(shares, key), name, action) for name, shares in stages for key, action in OVERHEADS.items()
    )
    if computing >= BUSY_PERCENT:
        return f"bottleneck: {busiest} computes {computing} % of the time"
    if lost >= NOTABLE_PERCENT:
        return f"bottleneck: {loser} {action} {lost} % of the time"
    return f"bottleneck: stages wait for other peers; the busiest, {busiest}, computes {computing} %"

"""Formats the output of `swarm plan` from the figures of its JSON."""

from typing import Any

from swarm.units import format_bytes, format_count, format_layers, format_seconds

DAY_S = 86_400


def format_plan(result: dict[str, Any], *, tables: bool = False) -> list[str]:
    layers = result["fragment_layers"]
    what = "adapters of " if result["adapters"] else ""
    return [
        f"{result['run']}: {what}{format_count(result['trained_parameters'])} parameters in {result['fragments']} "
        f"fragments, {format_count(result['tokens'])} tokens, {result['rounds']} rounds of each fragment", "",
        "Enough to hold every fragment once:",
        *(line for machine in result["machines"] for line in _machine(machine, layers, tables=tables)), "",
        *_useful_peers(result),
        *(_outlooks(result) if result["lines"] else []),
        *_traffic(result),
        *([] if result["lines"] else ["", "--line 20/100/30ms or --topology home-100 adds speed, duration and cost"]),
    ]  # fmt: skip


def _machine(machine: dict[str, Any], layers: list[list[int]], *, tables: bool) -> list[str]:
    peers = machine["peers"]
    others = f", and others for {_listed(machine['too_large'], layers)}" if machine["too_large"] else ""
    enough = f"{_count(len(peers), 'peer')}{others}" if peers else "too small for any fragment"
    found = [f"  {machine['machine']}: {enough}"]
    for same in _grouped(peers):
        one = same[0]
        who = format_layers(range(one["layers"][0], same[-1]["layers"][1]))
        who += f" on {len(same)} peers" if len(same) > 1 else ""
        needs = f"{format_bytes(one['gpu_bytes'])} GPU, " if one["gpu_bytes"] else ""
        in_flight = f", {_count(one['in_flight'], 'microbatch')} in flight" if one["in_flight"] else ""
        found.append(f"    {who}: {needs}{format_bytes(one['main_bytes'])} main{in_flight}")
        sent = (
            f"sends {format_bytes(max(peer['sent_bytes'] for peer in same))} in total "
            f"({format_bytes(one['averaging_bytes'])} rounds, {format_bytes(one['pipeline_bytes'])} stages)"
        )
        found += [
            f"      {sent}",
            _disk(same),
            f"      {one['settings']}",
            *(_indented(one["table"]) if tables else []),
        ]
    if machine["too_large"] and (tables or not peers):
        found += [f"    {_listed(machine['too_large'][:1], layers)} alone would take", *_indented(machine["short_of"])]
    return found


def _disk(peers: list[dict[str, Any]]) -> str:
    peer = max(peers, key=lambda one: one["disk_bytes"])
    download = f" ({format_bytes(peer['download_bytes'])} downloaded)" if peer["download_bytes"] else ""
    written = format_bytes(peer["daily_written_bytes"])
    return f"      {format_bytes(peer['disk_bytes'])} of disk{download}, writes {written} a day"


def _useful_peers(result: dict[str, Any]) -> list[str]:
    peers = result["peers"]
    useful = peers["useful"]
    seats = peers["seats"]
    is_seats = peers["limited_by"] == "seats"
    why = "more stand by" if is_seats else "with more, a round has no step for each"
    found = [f"This run can use {_count(useful, 'peer')} for each fragment ({why}):"]
    found += [
        f"  {machine['machine']}: {_count(useful * len(machine['peers']), 'machine')}"
        for machine in result["machines"]
        if machine["peers"] and not machine["too_large"]
    ]
    if peers["speed_up"]:
        found.append(f"  they are expected to be {peers['speed_up']:.1f} times as fast as one")
    if seats and not is_seats:
        found.append(f"  beyond {seats}, peers stand by")
    if peers["least_round_s"]:
        found.append(f"  rounds are then at least {_time(peers['least_round_s'])} apart on these lines")
    return found


def _outlooks(result: dict[str, Any]) -> list[str]:
    found = [f"With {_count(result['replicas'], 'peer')} for each fragment, on {result['lines']}:"]
    for machine in result["machines"]:
        outlook = machine["outlook"]
        if outlook is None:
            found.append(f"  {machine['machine']}: these machines alone cannot hold the model")
            continue
        found.append(
            f"  {machine['machine']}: {_count(outlook['machines'], 'machine')}, {outlook['computer']} at "
            f"{outlook['flop_per_s'] / 1e12:.3g} TFLOP/s"
        )
        lines = [*_speed(outlook), *_rounds(outlook), _cost(outlook, result["prices"]), *_at_best(outlook)]
        found += [f"    {line}" for line in lines]
    if any(machine["outlook"] for machine in result["machines"]):
        found.append("  assumed unless given: the GPU and its speed, watts, the price per kWh")
    return [*found, ""]


def _speed(outlook: dict[str, Any]) -> list[str]:
    bounds = {what: outlook[f"{what}_tokens_per_s"] for what in ("computing", "line", "memory")}
    listed = ", ".join(f"{what} {_rate(rate)}" for what, rate in bounds.items() if rate is not None)
    few = f", {outlook['least_in_flight']} in flight in the fullest stage" if "memory" in outlook["bound_by"] else ""
    if not few and outlook["in_flight"] > 1:
        few = f", with {outlook['in_flight']} microbatches in flight"
    return [
        f"{_rate(outlook['tokens_per_s'])} tokens/s, bound by {outlook['bound_by']}{few}",
        f"  (each bound alone would allow: {listed})",
    ]


def _rounds(outlook: dict[str, Any]) -> list[str]:
    if not outlook["wire_bytes"]:
        return ["a single peer has nothing to average"]
    hidden = (
        f"overlapped with training, {_percent(outlook['round_share'])} of the line's time and "
        f"{_percent(outlook['core_share'])} of a core"
    )
    late = "lines or cores cannot keep up, so rounds come later than planned"
    found = [
        f"a round of a fragment takes {_time(outlook['round_s'])}, every {_time(outlook['period_s'])}: "
        + (hidden if outlook["hidden"] else late)
    ]
    if outlook["opened_by_time"]:
        found.append(
            f"  opened by max_round_s (their tokens take {_time(outlook['due_s'])}): {outlook['num_rounds']:,} rounds "
            "in total, and their traffic"
        )
    return found


def _cost(outlook: dict[str, Any], prices: dict[str, float]) -> str:
    lasts = _duration(outlook["seconds"])
    rent = f", {_sum(outlook['rent'])} for rent at {prices['gpu_hour']:g} per GPU-hour" if prices["gpu_hour"] else ""
    return (
        f"{lasts}; a machine sends {format_bytes(outlook['sent_bytes'])}; {_sum(outlook['kwh'])} kWh, "
        f"{_sum(outlook['electricity'])} at {prices['kwh']:g} per kWh{rent}"
    )


def _at_best(outlook: dict[str, Any]) -> list[str]:
    best = outlook["at_best"]
    if best is None or best["seconds"] > 0.95 * outlook["seconds"]:
        return []
    speed = f"{best['flop_per_s'] / 1e12:.3g} TFLOP/s: {_rate(best['tokens_per_s'])} tokens/s"
    return [f"at best, with {speed}, {_duration(best['seconds'])}, {_count(best['num_rounds'], 'round')}"]


def _duration(seconds: float) -> str:
    return format_seconds(seconds) if seconds < 2 * DAY_S else f"{seconds / DAY_S:,.1f} days"


def _traffic(result: dict[str, Any]) -> list[str]:
    rows = result["comparison"]
    width = max(len(row["what"]) for row in rows)
    return [
        f"With {_count(result['replicas'], 'peer')} for each fragment, a machine sends, and receives as much:",
        f"  {'':<{width}}  {'total':>8}  {'DDP in bf16':>11}  times less",
        *(
            f"  {row['what']:<{width}}  {format_bytes(row['bytes']):>8}  {format_bytes(row['ddp_bytes']):>11}  "
            f"{row['times_less']:>10,.0f}" for row in rows if row["times_less"]
        ),
        f"  a round of the whole model: {format_bytes(result['round_bytes'])} from each peer",
        f"  between stages: {result['forward_bytes_per_token']:.0f} bytes per token forward, "
        f"{result['back_bytes_per_token']:.0f} backward",
    ]  # fmt: skip


def _grouped(peers: list[dict[str, Any]]) -> list[list[dict[str, Any]]]:
    """Group consecutive peers with the same number of fragments, memory and settings into one line of the report."""
    groups: list[list[dict[str, Any]]] = []
    for peer in peers:

        def kind(one: dict[str, Any]) -> tuple[Any, ...]:
            return one["fragments"][1] - one["fragments"][0], one["settings"], one["main_bytes"], one["gpu_bytes"]

        if groups and kind(groups[-1][0]) == kind(peer):
            groups[-1].append(peer)
        else:
            groups.append([peer])
    return groups


def _indented(text: str) -> list[str]:
    return [f"      | {line}" for line in text.splitlines()]


def _count(number: int, what: str) -> str:
    plural = what + ("es" if what.endswith("ch") else "s")
    return f"{number} {what if number == 1 else plural}"


def _listed(fragments: list[int], layers: list[list[int]]) -> str:
    return format_layers(layer for index in fragments for layer in range(*layers[index]))


def _rate(tokens_per_s: float) -> str:
    return f"{tokens_per_s:.2g}" if tokens_per_s < 10 else f"{tokens_per_s:,.0f}"


def _sum(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.2g}"


def _time(seconds: float) -> str:
    return f"{seconds:.2g} s" if seconds < 60 else format_seconds(seconds)


def _percent(share: float) -> str:
    return f"{100 * share:.2g} %"

"""The exact throughput of a set of stages, against which placement is measured.

A microbatch may enter and leave a stage at any fragment boundary, so a peer can divide its time over the fragments of
its stage in any way. `flow` is the highest rate of the whole model under this condition: the linear program

    max F  with  sum_p y[p, f] = F * work[f],  sum_f y[p, f] <= speed[p],  y[p, f] = 0 outside p's stage

It is solved by its dual, which is a cut: F = min over sets S of fragments of (speed of the peers with a fragment in S)
/ (work of S). Because stages are consecutive, a dynamic program over the boundaries finds the worst S. This is exact,
and quick for ten thousand peers.
"""

import numpy as np

from swarm.pipeline.placement.throughput import Floats, Stages


def flow(stages: Stages, work: Floats) -> float:
    """The highest rate of the whole model in microbatches per second; 0 where a fragment has no holder.

    Dinkelbach's method on the cut: a rate is too high as long as some set of fragments has less speed than it needs.
    """
    num_fragments = len(work)
    inside = _inside(stages, num_fragments)
    total = float(stages.speed.sum())
    rate = total / float(work.sum())
    while rate > 0:
        best, chosen = [0.0], [np.zeros(num_fragments, dtype=bool)]
        for end in range(1, num_fragments + 1):
            costs = np.asarray(best) - inside[:end, end]
            start = int(costs.argmin())
            inside_cut = best[-1] - rate * work[end - 1]
            if inside_cut < costs[start]:
                cut = chosen[-1].copy()
                cut[end - 1] = True
                best.append(inside_cut)
            else:
                cut = chosen[start]
                best.append(float(costs[start]))
            chosen.append(cut)
        cut = chosen[-1]
        if best[-1] + total > -1e-9 * total or not cut.any():
            return rate
        able = float(stages.speed[(stages.mask[:, cut] > 0).any(axis=1)].sum())
        lower = able / float(work[cut].sum())
        if lower >= rate:
            return rate
        rate = lower
    return 0.0


def _inside(stages: Stages, num_fragments: int) -> Floats:
    """[i, j]: the speed of the stages that lie completely within fragments [i, j)."""
    exact = np.zeros((num_fragments + 1, num_fragments + 1))
    if len(stages.speed):
        first = stages.mask.argmax(axis=1)
        np.add.at(exact, (first, first + stages.mask.sum(axis=1).astype(np.int64)), stages.speed)
    within: Floats = np.cumsum(np.cumsum(exact[::-1], axis=0)[::-1], axis=1)
    return within

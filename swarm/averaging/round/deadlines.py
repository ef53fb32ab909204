"""Timeouts of a round: how long its opener waits for members, and how long members wait for an opener.

A fixed timeout would be a guess (hivemind issue 676), so deadlines follow from recent rounds (`policy.deadline_s`).

A slow peer must not be treated as dead: a laptop whose AdamW takes ten seconds for a large fragment cannot answer a
proposal in two, and would be left out of every round among quick peers. But waiting longer for every silent peer would
let the dead delay all others. So a peer that needs longer sends `coming` (averaging/handlers.py). The opener extends
the timeout for those peers only, and further each time that it was too short. It ignores `coming` from a peer that
repeatedly fails to answer (I4). A busy line delays `coming` too; stragglers.py adds the time for that.
"""

from collections import Counter, deque

from swarm.averaging.state import policy

MIN_REPLY_S = 2.0
"""The opener waits at least this long for an answer, which comes as soon as the drift is copied. The drift of a peer
that is left out goes into the next round"""
OPENING_S = 2.0
"""The allowance for delivering the proposal, until response times have been measured"""
BELIEVED = 5
"""A peer may send `coming` this many consecutive times without answering"""
LONGER, SHORTER = 2.0, 0.95
"""The factors of the deadline, after such a missing answer and after a round in which all answered"""
MAX_PUSH_BACKOFF = 16.0
PAUSE_S, MAX_PAUSE_S = 30.0, 1800.0
"""The backoff for an opener that has used up its budget. It doubles each time"""


class RoundDeadlines:
    """The deadlines that one peer sets when it opens the rounds of a fragment. Each member sends about
    `contribution_bytes`.

    `compute_s` is always allowed, since a checkpoint or a step can slow down the arithmetic severalfold."""

    def __init__(self, contribution_bytes: int, compute_s: float = 0.0) -> None:
        self._compute_s = compute_s
        self.contribution_bytes = contribution_bytes
        self._times = 1.0
        self._backoff = 1.0
        self._round_s: deque[float] = deque(maxlen=16)
        self._answer_s: deque[float] = deque(maxlen=16)
        """The seconds until all members had answered, in each recent round"""
        self._in_vain: Counter[str] = Counter()

    def push_s(self) -> float:
        """Seconds that contributions may take to reach the reducers of the parts, also from slow peers."""
        usual_s = policy.deadline_s(list(self._round_s), bytes_each=self.contribution_bytes)
        return min(policy.MAX_WAIT_S, max(self._times, self._backoff) * max(usual_s, self._compute_s))

    def max_silence_s(self, push_s: float) -> float:
        """Seconds that a member of a proposal with this `push_s` may be silent."""
        if len(self._answer_s) < policy.MIN_TIMED_ROUNDS:
            return push_s + OPENING_S
        return policy.deadline_s(list(self._answer_s), bytes_each=0, floor_s=MIN_REPLY_S)

    def longest_s(self, push_s: float) -> float:
        """Timeout for a member that has sent `coming`."""
        return max(self.max_silence_s(push_s), push_s + OPENING_S)

    def believes(self, peer_id: str) -> bool:
        return self._in_vain[peer_id] < BELIEVED

    def answered(self, peer_id: str) -> None:
        self._in_vain.pop(peer_id, None)

    def all_answered(self, seconds: float) -> None:
        self._answer_s.append(seconds)
        self._times = max(1.0, SHORTER * self._times)

    def on_no_show(self, peer_id: str) -> None:
        """Record that a peer sent `coming`, got more time, and still did not answer."""
        self._in_vain[peer_id] += 1
        # the others need not wait for a peer that never comes; one that is only slow will say again that it comes
        self._times = max(self._times, LONGER ** self._in_vain[peer_id]) if self.believes(peer_id) else 1.0

    def on_late_contributions(self) -> None:
        """Record that a round has failed because the bytes of live members did not arrive in time."""
        self._backoff = min(LONGER * self._backoff, MAX_PUSH_BACKOFF)

    def committed(self, seconds: float) -> None:
        """Record the duration of a round."""
        if LONGER * seconds < self.push_s():
            self._backoff = max(1.0, self._backoff / LONGER)
        self._round_s.append(seconds)


class OpenerPatience:
    """Limits how long an opener can keep a peer in its rounds, since rounds that never end would block all others.

    An opener has a time budget for each version, including retries. After that its proposals are refused, with
    exponential backoff, until one of its commits is applied.

    Of one fragment at one peer. Times are those of the event loop."""

    def __init__(self) -> None:
        self._spent: dict[str, tuple[int, float]] = {}
        """For each opener, a version and the seconds that this peer has been in its proposals of that version"""
        self._pauses: dict[str, tuple[int, float]] = {}
        """For each opener, the number of its timeouts and the end of its backoff"""

    def left(self, opener: str, *, version: int, after_s: float) -> None:
        """Add `after_s` to the time spent in this opener's rounds."""
        earlier, spent_s = self._spent.get(opener, (0, 0.0))
        self._spent[opener] = version, after_s + (spent_s if earlier == version else 0.0)

    def pause(self, opener: str, now: float) -> None:
        """Start the backoff for an opener that has timed out."""
        times, until = self._pauses.get(opener, (0, 0.0))
        if now >= until:
            self._pauses = {p: pause for p, pause in self._pauses.items() if now - pause[1] < MAX_PAUSE_S}
            self._pauses[opener] = times + 1, now + min(PAUSE_S * 2**times, MAX_PAUSE_S)

    def refuses(self, opener: str, *, version: int, limit_s: float, now: float) -> bool:
        """Whether the opener must wait. `limit_s`: the time that it has for a version."""
        earlier, spent_s = self._spent.get(opener, (0, 0.0))
        if earlier == version and spent_s > limit_s:
            self.pause(opener, now)
            del self._spent[opener]  # after the pause it has as much time again
        return now < self._pauses.get(opener, (0, 0.0))[1]

    def forgive(self, opener: str, *, version: int) -> None:
        """End the pause of an opener whose commit was applied, and renew all time budgets up to its version."""
        self._pauses.pop(opener, None)
        self._spent = {peer_id: spent for peer_id, spent in self._spent.items() if spent[0] > version}

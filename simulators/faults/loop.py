"""An event loop with a simulated clock and no I/O, whose processes can be killed or frozen between any two steps.

The clock jumps to the next timer when nothing is ready, so simulated minutes take milliseconds. Each callback and each
step of a task belongs to the process in whose context it was created. The callbacks of a frozen process wait until it
is thawed, as with SIGSTOP.
"""

import asyncio
import contextvars
import heapq
import itertools
import random
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

_RUNNING: contextvars.ContextVar[Process | None] = contextvars.ContextVar("process", default=None)
OUTSIDE = contextvars.Context()
"""The context of callbacks that belong to no process, such as the network's timers"""
START_S = 1000.0
THROES = 50
"""How often the tasks of a killed process are cancelled before they count as hanging"""
REAP_S = 0.1
COMPUTE_S = 0.02
"""The longest simulated duration of work in another thread"""


def running() -> str:
    """The name of the process that is running; empty outside of any."""
    process = _RUNNING.get()
    return process.name if process is not None else ""


class Step:
    """A callback that is due, or a timer. It replaces asyncio's handles, which took a fifth of a schedule's time."""

    __slots__ = ("arguments", "context", "function")

    def __init__(
        self, function: Callable[..., object], arguments: tuple[Any, ...], context: contextvars.Context | None
    ) -> None:
        self.function: Callable[..., object] | None = function
        self.arguments, self.context = arguments, contextvars.copy_context() if context is None else context

    def cancel(self) -> None:
        self.function, self.arguments = None, ()

    def __lt__(self, other: Step) -> bool:
        return False  # timers of the same moment have no order


class NumberedTask(asyncio.Task[Any]):
    """Hashed by its number and not by its address, so that a set of tasks has the same order in every simulation."""

    def __init__(self, number: int, coro: Any, **options: Any) -> None:
        self._number = number
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._number


class Process:
    """One run of a peer's program. Create it with `StepLoop.process`."""

    def __init__(self, loop: StepLoop, name: str) -> None:
        self.name, self.dead, self.frozen, self.steps = name, False, False, 0
        self.context = contextvars.copy_context()
        self.context.run(_RUNNING.set, self)
        self._loop = loop
        self.tasks: list[asyncio.Task[Any]] = []
        self.max_tasks = 100
        """beyond this number, finished tasks are removed from `tasks`"""
        self.waiting: list[Step] = []
        self.on_step: dict[int, Callable[[], None]] = {}
        """the number of a step -> what is done to the process just before it"""

    def post(self, function: Callable[..., None], *arguments: Any) -> None:
        """Schedule a callback from outside. It is dropped if the process is dead, and waits while it is frozen."""
        if not self.dead:
            self._loop.call_soon(function, *arguments, context=self.context)

    def begin(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return self.context.run(self._loop.create_task, work)

    def at_step(self, steps: int, function: Callable[[], None]) -> None:
        """Call `function` after the process has taken `steps` more steps."""
        self.on_step[self.steps + 1 + steps] = function

    def left(self) -> list[asyncio.Task[Any]]:
        self.tasks = [task for task in self.tasks if not task.done()]
        return self.tasks

    def thaw(self) -> None:
        if self.frozen:
            self.frozen = False
            waiting, self.waiting = self.waiting, []
            self._loop.resume(waiting)

    def kill(self) -> None:
        """Cancel all tasks. Their cleanup code still runs, so the caller must keep it from having any effect."""
        self.dead = True
        self.thaw()
        self._reap(THROES)

    def _reap(self, times: int) -> None:
        for task in self.left():
            task.cancel()
        if self.tasks and times:
            self._loop.call_later(REAP_S, self._reap, times - 1, context=OUTSIDE.copy())


class StepLoop(asyncio.BaseEventLoop):
    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self._now = START_S
        self._rng = rng
        self._task_numbers = itertools.count()
        self._due: deque[Step] = deque()
        self._timers: list[tuple[float, Step]] = []
        self.processes: list[Process] = []
        self.problems: list[str] = []
        """Exceptions that were never retrieved"""
        self.tasks: weakref.WeakSet[asyncio.Task[Any]] = weakref.WeakSet()
        self.set_exception_handler(_note)

    def time(self) -> float:
        return self._now

    def process(self, name: str) -> Process:
        self.processes.append(Process(self, name))
        return self.processes[-1]

    def resume(self, steps: list[Step]) -> None:
        self._due.extend(steps)

    def call_soon(  # type: ignore[override]
        self, function: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None
    ) -> Step:
        self._due.append(step := Step(function, arguments, context))
        return step

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(  # type: ignore[override]
        self, when: float, function: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None
    ) -> Step:
        heapq.heappush(self._timers, (when, step := Step(function, arguments, context)))
        return step

    def call_later(  # type: ignore[override]
        self,
        delay_s: float,
        function: Callable[..., object],
        *arguments: Any,
        context: contextvars.Context | None = None,
    ) -> Step:
        heapq.heappush(self._timers, (self._now + delay_s, step := Step(function, arguments, context)))
        return step

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = NumberedTask(next(self._task_numbers), coro, loop=self, **options)
        self.tasks.add(task)
        if (process := _RUNNING.get()) is not None:
            process.tasks.append(task)
            if len(process.tasks) > process.max_tasks:
                process.max_tasks = 100 + 2 * len(process.left())
        return task

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, function: Callable[..., Any], *arguments: Any
    ) -> Any:
        """Run the function at once, and deliver its result after a short delay, as a thread would."""
        future = self.create_future()
        try:
            result = function(*arguments)
        except Exception as error:
            future.set_exception(error)
            return future
        delay_s = COMPUTE_S * self._rng.random()

        def finish() -> None:
            if not future.done():
                future.set_result(result)

        self.call_later(delay_s, finish)
        return future

    def _run_once(self) -> None:
        due, timers = self._due, self._timers
        while timers and timers[0][1].function is None:
            heapq.heappop(timers)
        if not due:
            if not timers:
                raise RuntimeError("deadlock: all tasks are waiting, and no timer is set")
            self._now = max(self._now, timers[0][0])
        while timers and timers[0][0] <= self._now:
            due.append(heapq.heappop(timers)[1])
        for _ in range(len(due)):
            step = due.popleft()
            if step.function is None:
                continue
            process = step.context.get(_RUNNING)
            if process is not None and not process.dead:
                if not process.frozen:
                    process.steps += 1
                    if process.on_step and (happens := process.on_step.pop(process.steps, None)) is not None:
                        happens()
                if process.frozen:
                    process.waiting.append(step)
                    continue
            try:
                step.context.run(step.function, *step.arguments)
            except Exception as error:
                self.problems.append(f"Exception in callback {step.function!r}: {error!r}")


def _note(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    assert isinstance(loop, StepLoop)
    task = context.get("task") or context.get("future")
    where = task.get_coro().__qualname__ if isinstance(task, asyncio.Task) else ""  # type: ignore[union-attr]
    loop.problems.append(f"{context.get('message')} {where}: {context.get('exception')!r}")


def finish(loop: StepLoop) -> None:
    """Cancel all tasks, and close the loop."""
    for process in loop.processes:
        process.thaw()
    for _ in range(THROES):
        left = asyncio.all_tasks(loop)
        if not left:
            break
        loop.run_until_complete(asyncio.sleep(0))  # a task that never started would leave its coroutine unawaited
        for task in left:
            task.cancel()
        loop.run_until_complete(asyncio.gather(*left, return_exceptions=True))
    loop.close()


def play(scenario: Callable[[StepLoop], Coroutine[Any, Any, None]], rng: random.Random) -> StepLoop:
    """Run a scenario to its end, and cancel the tasks that it leaves behind."""
    loop = StepLoop(rng)
    try:
        loop.run_until_complete(scenario(loop))
    finally:
        finish(loop)
    for task in list(loop.tasks):
        if task._log_traceback:  # asyncio would report it only if the garbage collector happened to run
            _note(loop, {"message": "Task exception was never retrieved", "task": task, "exception": task.exception()})
    return loop

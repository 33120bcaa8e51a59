"""Helpers that chain and wait for futures, without creating tasks."""

from __future__ import annotations

from asyncio import (
    AbstractEventLoop,
    CancelledError,
    Future,
    get_running_loop,
    to_thread,
    wait,
)
from collections.abc import Callable, Iterable
from contextvars import copy_context
from functools import partial
from typing import Any, cast, overload

from pyconsul.types.errors import CommandError
from pyconsul_support.bounded import memoize

# These are called directly because ``super()`` adds a third to a future's cost.
_future: Any = Future
_init = _future.__init__
_set_result = _future.set_result

_NOT_VALUES = (Future, BaseException)


def succeed[T](future: Future[T], value: T) -> None:
    """Set a future's result, unless the future is already done or cancelled."""
    if not future.done():
        future.set_result(value)


def fail(future: Future[Any], error: BaseException) -> None:
    """Set a future's exception unless it is already done."""
    if not future.done():
        future.set_exception(error)


class EagerFuture(Future[Any]):
    """A future that runs its callbacks synchronously when its result is set.

    With normal futures, each step in a chain of callbacks costs one event loop
    iteration, which delays the response to a write. Only callbacks added with
    ``when_done`` run eagerly. Exceptions and cancellations are delivered in the next
    iteration as usual, because the code that sets them is often in the middle of an
    operation.
    """

    __slots__ = (
        "_eager_callbacks",
    )  # An instance dict would cost as much as the future.

    def __init__(self, loop: AbstractEventLoop) -> None:
        _init(self, loop=loop)
        self._eager_callbacks: tuple[Callable[[Future[Any]], object], ...] = ()

    def set_result(self, result: Any) -> None:
        """Set the result and run the eager callbacks immediately."""
        _set_result(self, result)
        # This repeats ``_run_callbacks`` because every request passes here often.
        callbacks = self._eager_callbacks
        self._eager_callbacks = ()
        for callback in callbacks:
            try:
                callback(self)
            except Exception as error:
                self._report(error)

    def set_exception(self, exception: type | BaseException) -> None:
        """Set the exception; callbacks run in the next loop iteration."""
        super().set_exception(exception)
        self.get_loop().call_soon(self._run_callbacks)

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel the future; callbacks run in the next loop iteration."""
        if not super().cancel(msg):
            return False
        self.get_loop().call_soon(self._run_callbacks)
        return True

    def _run_callbacks(self) -> None:
        callbacks, self._eager_callbacks = self._eager_callbacks, ()
        for callback in callbacks:
            try:
                callback(self)
            except Exception as error:
                self._report(error)

    def _report(self, error: Exception) -> None:
        """Log a callback's error, which must not prevent the others from running."""
        self.get_loop().call_exception_handler(
            {"message": "a callback failed", "exception": error}
        )


def when_done[T](future: Future[T], callback: Callable[[Future[T]], object]) -> None:
    """Call ``callback`` with the future when the future is done.

    For an ``EagerFuture``, the callback runs as soon as the result is set, without
    waiting for the next event loop iteration.
    """
    if isinstance(future, EagerFuture) and not future.done():
        future._eager_callbacks += (callback,)  # pyright: ignore[reportPrivateUsage]
    else:
        future.add_done_callback(callback)


def copy_outcome[T](targets: Iterable[Future[T]], done: Future[T]) -> None:
    """Copy the result, exception or cancellation of ``done`` to all ``targets``."""
    error = None if done.cancelled() else done.exception()
    for target in targets:
        if done.cancelled():
            target.cancel()
        elif error is not None:
            fail(target, error)
        else:
            succeed(target, done.result())


def link_futures[T](source: Future[T], target: Future[T]) -> None:
    """Complete the future ``target`` with the outcome of the future ``source``.

    Cancelling ``target`` also cancels ``source``.
    """

    def cancel(done: Future[T]) -> None:
        if done.cancelled():
            source.cancel()

    source.add_done_callback(lambda done: copy_outcome((target,), done))
    target.add_done_callback(cancel)


def shield[T](source: Future[T]) -> Future[T]:
    """Replace ``asyncio.shield``, which logs a handled error after a cancellation."""
    if source.done():
        return source
    target: Future[T] = source.get_loop().create_future()
    source.add_done_callback(copy := partial(copy_outcome, (target,)))
    target.add_done_callback(lambda _: source.remove_done_callback(copy))
    return target


@overload
def then[T, R](
    value: Future[T],
    function: Callable[[T], R | Future[R]],
    failed: Callable[[BaseException], R | Future[R] | BaseException] | None = None,
) -> Future[R]: ...


@overload
def then[T, R](
    value: T | Future[T],
    function: Callable[[T], R | Future[R]],
    failed: Callable[[BaseException], R | Future[R] | BaseException] | None = None,
) -> R | Future[R]: ...


def then(
    value: Any,
    function: Callable[[Any], Any],
    failed: Callable[[BaseException], Any] | None = None,
) -> Any:
    """Return ``function(value)``, or a future of it if ``value`` is a future.

    For a future, ``function`` receives the result when it is ready. The optional
    ``failed`` callback can convert an exception to a value or to another exception.
    Cancelling the returned future, as a client disconnect does, also cancels ``value``.
    """
    if not isinstance(value, Future):
        return function(value)
    source: Future[Any] = value  # pyright: ignore[reportUnknownVariableType]
    return _Chain(source, function, failed, source)


def then_shielded[R](
    proposed: Future[Any],
    function: Callable[[Any], R | Future[R]],
    refusal: str = "",
) -> Future[R]:
    """Return a future of ``function`` applied to the result of a Raft proposal.

    ``proposed`` is the proposal's future. Raft commands commit whether or not their
    client is still waiting, so cancelling the returned future does not cancel
    ``proposed``, and ``function`` still runs. If the proposal fails with a
    ``CommandError``, the text ``refusal`` is prefixed to the error message.
    """
    return _Chain(proposed, function, _prefixer(refusal) if refusal else None, None)


@memoize(expansion=2)
def _prefixer(prefix: str) -> Callable[[BaseException], BaseException]:
    def add_prefix(error: BaseException) -> BaseException:
        is_command = isinstance(error, CommandError)
        return CommandError(f"{prefix}{error}") if is_command else error

    return add_prefix


class _Chain(EagerFuture):
    """A future for the result of applying a function to another future's result.

    This is a class because a self-referencing closure would leave a reference cycle for
    the garbage collector on every request. ``awaited`` is ``source`` if cancelling this
    future must cancel ``source``, and otherwise ``None``.
    """

    __slots__ = ("_awaited", "_failed", "_function")

    def __init__(
        self,
        source: Future[Any],
        function: Callable[[Any], Any],
        failed: Callable[[BaseException], Any] | None,
        awaited: Future[Any] | None,
    ) -> None:
        _init(self, loop=source.get_loop())
        self._eager_callbacks = ()
        self._awaited = awaited
        self._function = function
        self._failed = failed
        if isinstance(source, EagerFuture) and not source.done():
            source._eager_callbacks += (self._convert,)
        else:
            source.add_done_callback(self._convert)

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel this future and the future that it is waiting for."""
        if not super().cancel(msg):
            return False
        if self._awaited is not None:
            self._awaited.cancel()
        return True

    def _convert(self, done: Future[Any]) -> None:
        """Apply the chained function to the result of ``done``, the future being waited
        for.

        This future completes with the function's return value or exception.
        """
        is_shielded = self._awaited is None
        self._awaited = None
        if done.cancelled() or (self.done() and not is_shielded):
            self.cancel()
            return
        if (error := done.exception()) is not None:
            self._adopt(error if self._failed is None else self._failed(error))
            return
        try:
            outcome = self._function(done.result())
        except Exception as raised:
            outcome = raised
        if isinstance(outcome, _NOT_VALUES):
            self._adopt(outcome)
        elif not self.done():
            self.set_result(outcome)

    def _adopt(self, outcome: Any) -> None:
        if isinstance(outcome, BaseException):
            fail(self, outcome)
        elif not isinstance(outcome, Future):
            succeed(self, outcome)
        else:
            awaited = cast("Future[Any]", outcome)
            if self.done():
                awaited.cancel()
            else:
                self._awaited = awaited
                when_done(awaited, self._settle)

    def _settle(self, done: Future[Any]) -> None:
        self._awaited = None
        copy_outcome((self,), done)


def log_failure(future: Future[Any], log: Callable[..., object], message: str) -> None:
    """If the future fails, pass ``message`` and the error to a logger's method."""

    def report(done: Future[Any]) -> None:
        if not done.cancelled() and (error := done.exception()) is not None:
            log('%s: error="%s"', message, error)

    future.add_done_callback(report)


async def open_in_thread[T](open_: Callable[[], T], close: Callable[[T], object]) -> T:
    """Open a resource in a thread. A cancellation waits for it, and closes it."""
    opening = get_running_loop().run_in_executor(None, copy_context().run, open_)
    try:
        return await shield(opening)
    except CancelledError:
        await wait([opening])
        if opening.exception() is None:
            await to_thread(close, opening.result())
        raise

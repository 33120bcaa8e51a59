"""Futures that take their outcome from others, without a task for it."""

from __future__ import annotations

from asyncio import AbstractEventLoop, Future
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, TypeVar, cast, overload

from pyconsul.types.errors import CommandError

# Called by these names, as ``super()`` costs a third of what a future does.
_future: Any = Future
_init = _future.__init__
_set_result = _future.set_result

T = TypeVar("T")
R = TypeVar("R")


def succeed(future: Future[T], value: T) -> None:
    """Set the result, unless the future is done: whoever waited may have gone."""
    if not future.done():
        future.set_result(value)


def fail(future: Future[Any], error: BaseException) -> None:
    """Set the error, unless the future is done."""
    if not future.done():
        future.set_exception(error)


class EagerFuture(Future[Any]):
    """A future whose result is told in the turn of the loop in which it is set.

    Any other costs a turn for each function between a write and its answer. Those
    told are named by ``when_done``. Errors and cancellations come a turn later, as
    usual: who sets them is often in the middle of something.
    """

    __slots__ = ("_told",)  # A dict would cost as much as the future.

    def __init__(self, *, loop: AbstractEventLoop) -> None:
        _init(self, loop=loop)
        self._told: tuple[Callable[[Future[Any]], object], ...] = ()

    def tell(self, callback: Callable[[Future[Any]], object]) -> None:
        """Call back with this future once it is done."""
        if self.done():
            self.add_done_callback(callback)
        else:
            self._told += (callback,)

    def set_result(self, result: Any) -> None:
        """Set the result and tell everybody."""
        _set_result(self, result)
        if self._told:
            self._tell()

    def set_exception(self, exception: type | BaseException) -> None:
        """Set an error; everybody is told in the next turn."""
        super().set_exception(exception)
        self.get_loop().call_soon(self._tell)

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel; everybody is told in the next turn."""
        if not super().cancel(msg):
            return False
        self.get_loop().call_soon(self._tell)
        return True

    def _tell(self) -> None:
        told, self._told = self._told, ()
        for callback in told:
            try:
                callback(self)
            except Exception as error:
                # Whoever set the result has others to tell.
                self.get_loop().call_exception_handler(
                    {"message": "a callback failed", "exception": error}
                )


def when_done(future: Future[T], callback: Callable[[Future[T]], object]) -> None:
    """Call back once a future is done: at once, if it is ``EagerFuture``."""
    if isinstance(future, EagerFuture):
        future.tell(callback)
    else:
        future.add_done_callback(callback)


def copy_outcome(targets: Iterable[Future[T]], done: Future[T]) -> None:
    """Give all ``targets`` the outcome of a future that is done."""
    error = None if done.cancelled() else done.exception()
    for target in targets:
        if done.cancelled():
            target.cancel()
        elif error is not None:
            fail(target, error)
        else:
            succeed(target, done.result())


def link_futures(source: Future[T], target: Future[T]) -> None:
    """Give ``target`` the outcome of ``source``, and ``source`` its cancellation."""

    def cancel(done: Future[T]) -> None:
        if done.cancelled():
            source.cancel()

    source.add_done_callback(lambda done: copy_outcome((target,), done))
    target.add_done_callback(cancel)


@overload
def then(
    value: Future[T],
    function: Callable[[T], R | Future[R]],
    failed: Callable[[BaseException], R | Future[R] | BaseException] | None = None,
) -> Future[R]: ...


@overload
def then(
    value: T | Future[T],
    function: Callable[[T], R | Future[R]],
    failed: Callable[[BaseException], R | Future[R] | BaseException] | None = None,
) -> R | Future[R]: ...


def then(
    value: Any,
    function: Callable[[Any], Any],
    failed: Callable[[BaseException], Any] | None = None,
) -> Any:
    """Apply ``function`` to a value now, or when its future has it.

    Errors pass through, or ``failed`` makes another or a value of them.
    Cancelling the returned future (the client left) cancels the one below.
    """
    if not isinstance(value, Future):
        return function(value)
    return _Chain(cast("Future[Any]", value), function, failed, cancels=True)


def then_shielded(
    proposed: Future[Any],
    function: Callable[[Any], R | Future[R]],
    refusal: str = "",
) -> Future[R]:
    """Return a future of ``function(result)``, which runs whoever still waits.

    For commands: they commit whether or not their client listens, so cancelling
    the returned future leaves ``proposed`` alone. ``refusal`` is put before the
    text of a command that was refused.
    """
    failed = partial(_refused, refusal) if refusal else None
    return _Chain(proposed, function, failed, cancels=False)


def _refused(before: str, error: BaseException) -> BaseException:
    is_command = isinstance(error, CommandError)
    return CommandError(f"{before}{error}") if is_command else error


class _Chain(EagerFuture):
    """The outcome of a function of another future's.

    A class rather than closures: one that refers to itself is a cycle, which
    only the garbage collector would free, and every request would leave it.
    """

    __slots__ = ("_below", "_cancels", "_failed", "_function")

    def __init__(
        self,
        source: Future[Any],
        function: Callable[[Any], Any],
        failed: Callable[[BaseException], Any] | None,
        *,
        cancels: bool,
    ) -> None:
        _init(self, loop=source.get_loop())
        self._told = ()
        self._below: Future[Any] | None = source if cancels else None
        self._cancels = cancels
        self._function = function
        self._failed = failed
        if isinstance(source, EagerFuture) and not source.done():
            source._told += (self._convert,)
        else:
            source.add_done_callback(self._convert)

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel, and what it waits for."""
        if not super().cancel(msg):
            return False
        below, self._below = self._below, None
        if below is not None:
            below.cancel()
        return True

    def _convert(self, done: Future[Any]) -> None:
        """Take the outcome below to the function, and what that returns."""
        self._below = None
        if done.cancelled() or (self._cancels and self.done()):
            self.cancel()
            return
        error = done.exception()
        if error is not None:
            self._take(error if self._failed is None else self._failed(error))
            return
        try:
            answer = self._function(done.result())
        except Exception as raised:
            answer = raised
        if isinstance(answer, (Future, BaseException)):
            self._take(answer)
        elif not self.done():
            self.set_result(answer)

    def _take(self, answer: Any) -> None:
        if isinstance(answer, BaseException):
            fail(self, answer)
        elif not isinstance(answer, Future):
            succeed(self, answer)
        else:
            below = cast("Future[Any]", answer)
            if self.done():
                below.cancel()
            else:
                self._below = below
                when_done(below, self._settle)

    def _settle(self, done: Future[Any]) -> None:
        self._below = None
        copy_outcome((self,), done)

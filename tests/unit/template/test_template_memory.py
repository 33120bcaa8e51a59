"""Templates and responses use a bounded amount of memory."""

import asyncio
import gc
import tracemalloc
import weakref

import pytest

from pyconsul_client.errors import ProtocolError
from pyconsul_template import cli, languages
from pyconsul_template.data import http_json
from pyconsul_template.languages import open_template
from pyconsul_template.settings.plans import TemplateSource
from pyconsul_toolkit.probes import get_url

MIB = 1 << 20


@pytest.fixture
def traced():
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.mark.parametrize(
    ("syntax", "text", "most"),
    [("jinja2", '{{ key("a/N") }}', 30_000), ("gotemplate", '{{ key "a/N" }}', 15_000)],
)
def test_a_small_template_has_no_table_of_all_functions(syntax, text, most, request):
    def compiled(number):
        contents = text.replace("N", str(number))
        return open_template(TemplateSource(contents=contents, syntax=syntax), None)

    compiled(0)
    request.getfixturevalue("traced")
    templates = [*map(compiled, range(1, 31))]
    gc.collect()
    assert tracemalloc.get_traced_memory()[0] / len(templates) < most


async def from_endless_server(fetch):
    """Return the errors of three requests, which a caller might keep."""

    async def send(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        try:
            for _ in range(64):
                writer.write(bytes(MIB))
                await writer.drain()
        except OSError:
            pass
        finally:
            writer.transport.abort()

    errors = []
    async with await asyncio.start_server(send, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        for _ in range(3):
            with pytest.raises(ProtocolError, match="larger than") as raised:
                await fetch(url)
            errors.append(raised.value)
    return errors


def test_an_endless_response_ends_at_the_limit_and_is_freed(traced):
    assert asyncio.run(from_endless_server(http_json._fetch))
    assert tracemalloc.get_traced_memory()[1] < http_json.RESPONSE_BYTES_MAX + 12 * MIB


def test_a_probe_keeps_no_body(traced):
    def probe(url):
        return get_url(url, 60, max_body=32 * MIB, keeps_body=False)

    assert asyncio.run(from_endless_server(probe))
    assert tracemalloc.get_traced_memory()[1] < 12 * MIB


def test_the_validation_of_a_directory_frees_its_templates(tmp_path, monkeypatch):
    (tmp_path / "in").mkdir()
    for number in range(300):
        (tmp_path / f"in/{number}.j2").write_text("text")
    alive = weakref.WeakSet()

    def recording(*arguments):
        alive.add(template := open_template(*arguments))
        return template

    monkeypatch.setattr(languages, "open_template", recording)
    monkeypatch.setattr(gc, "freeze", lambda: counts.append(len(alive)))
    monkeypatch.chdir(tmp_path)
    counts = []
    assert cli.run(["-parse-only", "-template=in:out"]) == 0
    assert counts
    assert max(counts) < 100

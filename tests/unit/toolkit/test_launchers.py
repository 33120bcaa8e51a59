"""Launchers are recognized by the command lines that their processes show."""

import pytest

from pyconsul_toolkit.signalling.launchers import LAUNCHERS, launcher_of

NPM, PNPM, YARN, MAKE, RUNUSER = LAUNCHERS


@pytest.mark.parametrize(
    ("arguments", "launcher"),
    [
        (["npm start", "", ""], NPM),
        (["npm", "run", "serve"], NPM),
        (["npm exec vite --root a/b", ""], NPM),
        (["node", "/usr/local/bin/pnpm", "start"], PNPM),
        (["/usr/bin/node", "/opt/pnpm/bin/pnpm.cjs", "run", "serve"], PNPM),
        (["/root/.local/share/pnpm/pnpm", "start"], PNPM),
        (["node", "/usr/local/bin/yarn", "start"], YARN),
        (["/usr/bin/node", "/app/.yarn/releases/yarn-4.19.0.cjs", "start"], YARN),
        (["/usr/bin/make", "run"], MAKE),
        (["runuser", "-u", "app", "--", "app"], RUNUSER),
        (["npm install", ""], None),
        (["node", "server.js", "yarn"], None),
        (["node"], None),
        (["celery", "make"], None),
        (["supervisord"], None),
        ([], None),
    ],
)
def test_a_launcher_is_recognized(arguments, launcher):
    assert launcher_of(arguments) is launcher

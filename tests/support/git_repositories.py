"""Local Git repositories for tests, independent of the user's configuration."""

import subprocess

import pytest


@pytest.fixture
def git_home(tmp_path, monkeypatch):
    """Give Git a private configuration that allows local submodules."""
    config = tmp_path / "gitconfig"
    config.write_text(
        "[user]\nname = test\nemail = test@example.com\n"
        "[init]\ndefaultBranch = main\n"
        '[protocol "file"]\nallow = always\n'
        "[maintenance]\nauto = false\n"
    )
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(config))
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")


def git(directory, *words, check=True):
    done = subprocess.run(
        ["git", *words], cwd=directory, capture_output=True, text=True
    )
    assert not (check and done.returncode), done.stderr
    return done.stdout.strip()


def write(directory, files):
    """Write each file, or delete it if its text is ``None``."""
    for name, text in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if text is None:
            path.unlink()
        else:
            path.write_text(text)


def commit(directory, files):
    """Commit files, in a new repository if there is none; return the commit's ID."""
    if not (directory / ".git").exists():
        directory.mkdir(parents=True, exist_ok=True)
        git(directory, "init")
    write(directory, files)
    git(directory, "add", "-A")
    git(directory, "commit", "--allow-empty", "-m", "change")
    return git(directory, "rev-parse", "HEAD")

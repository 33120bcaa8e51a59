"""The commands and ACL policies that the deployment takes from the manual."""

import re
import shlex

from manual_policies import policy
from typed_docs import ROOT

SESSIONS = 'session_prefix "" { policy = "write" }\n'


def printed(command, replacements=None):
    """Split a command of the manual into words, and replace its example values.

    ``test_deployment_steps.py`` checks that the manual prints each command.
    """
    if replacements:
        examples = "|".join(map(re.escape, replacements))
        command = re.sub(examples, lambda found: replacements[found[0]], command)
    return shlex.split(command)


def rule(resource, name, access):
    """Return a rule that the manual describes in a sentence instead of printing it."""
    return f'{resource} "{name}" {{ policy = "{access}" }}\n'


def haproxy_server_line():
    page = (ROOT / "docs/how-to/tools/template.md").read_text("utf-8")
    return re.search(r"^( +server \{\{.*)", page, re.M)[1]


def template_policy():
    rules = policy("docs/how-to/tools/template.md")
    rules = re.sub(r'key_prefix +"[^"]*"', 'key_prefix "haproxy/"', rules)
    return rules + rule("service", "api", "read") + rule("service", "canary", "read")


def replicator_policy():
    rules = policy("docs/how-to/tools/replicate.md")
    election = SESSIONS + rule("key", "service/replicator/leader", "write")
    return rules + rules.replace("app", "deploy") + election


def lock_policy(prefix):
    rules = policy("docs/how-to/use/locks.md", "jobs/backup/")
    return rules.replace("jobs/backup/", prefix)


def doctor_policy():
    return policy("docs/how-to/operate/doctor.md")

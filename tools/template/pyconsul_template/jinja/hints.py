"""What to use instead of the Ansible and Salt names that cannot work in this tool."""

from __future__ import annotations

_VARIABLES = {
    "hostvars groups group_names play_hosts ansible_play_hosts mine": (
        "there is no inventory, so use service('NAME'), nodes() or node('NAME')"
    ),
    "inventory_hostname inventory_hostname_short ansible_hostname ansible_nodename "
    "ansible_fqdn": "use node().node.node for the name of the local node",
    "ansible_host ansible_default_ipv4 ansible_default_ipv6": (
        "use node().node.address or sockaddr('GetPrivateIP')"
    ),
    "ansible_ grains opts": "instead of facts, use node().node.meta or env('NAME')",
    "lookup q": "use env('NAME'), file('PATH'), key('PATH') or secret('PATH')",
    "salt": "use key('PATH'), service('NAME') or plugin('PROGRAM')",
    "pillar vars": "use key('PATH'), tree('PREFIX') | explode or secret('PATH')",
    "ansible_env saltenv": "use env('NAME')",
    "now ansible_date_time template_run_date": "use timestamp()",
    "omit": "leave out the text with {% if %}",
    "ansible_managed": "define it with {% set ansible_managed = 'Do not edit' %}",
    "template_path template_fullpath template_destpath template_host role_path "
    "playbook_dir tpldir slspath sls": "define it with {% set %}, or use env('NAME')",
}
_FILTERS = {
    "vault unvault vault_encrypted vaulted_file": "use secret('PATH')",
    "expandvars expanduser": "use env('NAME')",
    "fileglob realpath exists file is_file directory is_dir link is_link link_exists "
    "mount is_mount same_file is_same_file": "use file('PATH') or plugin('PROGRAM')",
    "changed change failed failure succeeded success successful skipped skip started "
    "finished reachable unreachable timedout": "there are no tasks, so use checks()",
    "json_query traverse": "use selectattr, map and default",
    "json": "use to_json",
    "yaml yaml_encode yaml_dquote yaml_squote": "use to_yaml or to_json",
    "load_yaml import_yaml": "use from_yaml, as in file('PATH') | from_yaml",
    "load_json import_json": "use from_json, as in file('PATH') | from_json",
    "load_text import_text": "use file('PATH')",
    "to_bool": "use bool",
    "is_ip is_ipv4 is_ipv6": "use ipaddr, ipv4 or ipv6",
}


def variable_hint(name: str) -> str:
    """Return the text to append to the error for an undefined name, if any."""
    return _hint(_VARIABLES, name) or _hint(_VARIABLES, name[: name.find("_") + 1])


def filter_hint(name: str) -> str:
    """Return the text to append to the error for an unknown filter, test or tag."""
    return _hint(_FILTERS, name.rpartition(".")[2])


def _hint(table: dict[str, str], name: str) -> str:
    return next((f"; {h}" for names, h in table.items() if name in names.split()), "")

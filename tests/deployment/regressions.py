"""Short sequences that have found a fault, and the observer that notices."""

from typing import NamedTuple


class Regression(NamedTuple):
    observer: str
    steps: str
    default_timings: bool = False


REGRESSIONS = {
    "rotation-kills-lock": Regression(
        "applications_keep_running", "rotate_token:active-lock observe"
    ),
    "hidden-keys-restart-app": Regression(
        "applications_keep_running", "narrow_policy:worker observe"
    ),
    "hidden-keys-reach-watch": Regression(
        "watches_invent_no_deletion", "narrow_policy:key-watch put:app/a observe"
    ),
    "max-stale-without-leader": Regression(
        "applications_run", "lose_quorum restart:worker observe"
    ),
    "template-status-hides-denial": Regression(
        "template_status", "narrow_policy:haproxy sleep:10 register:api-1 observe"
    ),
    "hidden-service-freezes-file": Regression(
        "haproxy_servers",
        "hide_service_from_haproxy register:canary-1 restart:haproxy register:api-1 "
        "observe",
    ),
    "jinja-import-empty": Regression(
        "haproxy_servers", "edit_template:import settle register:api-1"
    ),
    "jinja-lookup-mutated": Regression(
        "haproxy_servers",
        "edit_template:extend register:canary-1 settle deregister:canary-1",
    ),
    "jinja-selection-used-twice": Regression(
        "haproxy_servers", "edit_template:select register:api-1"
    ),
    "start-script-not-signalled": Regression(
        "applications_stop_gracefully", "edit_start_script put:app/a settle put:app/a"
    ),
    "fix-never-starts": Regression("web_versions", "break_release:crashing sleep:10"),
    "required-key-deleted": Regression(
        "applications_run", "ship:incomplete sleep:10 restart:web-2"
    ),
    "sick-host-halts-change": Regression(
        "web_versions", "fill_disk:web-1 ship:good sleep:40 observe"
    ),
    "agent-replays-events": Regression(
        "events_are_handled_once", "fire:one settle restart:client-1"
    ),
    "event-watch-misses-events": Regression(
        "events_arrive", "restart:client-1 settle fire:one"
    ),
    "reload-rejects-changed-watch": Regression(
        "operation", "rotate_token:agent-watch put:app/a"
    ),
    "events-reversed": Regression(
        "events_are_handled_in_order", "fire:pair fire:pair fire:pair fire:pair"
    ),
    "stop-loses-event": Regression("events_arrive", "fire:slow restart:event-watch"),
    "watch-ignores-default-token": Regression(
        "watches_invent_no_deletion", "use_default_token restart:client-1 put:app/a"
    ),
    "exec-election-kills-command": Regression(
        "exec_status", "execute:25 kill:leader observe", default_timings=True
    ),
    "restore-guard-lapses": Regression(
        "copies_are_kept", "save_snapshot put:app/c restore_snapshot put:app/a observe"
    ),
    "empty-guard-lapses": Regression(
        "copies_are_kept", "delete_prefix_by_mistake put:app/c observe"
    ),
    "reimport-stays-blocked": Regression("replica", "reimport"),
    "released-key-stale": Regression("replica", "put_under_lock:app/a"),
    "last-key-stays": Regression(
        "replica", "put:deploy/freeze settle delete:deploy/freeze"
    ),
    "standby-hides-failure": Regression(
        "replicator_health",
        "kill:standby-replicator revoke_token:active-replicator sleep:10 "
        "put:app/a observe",
    ),
    "verify-ignores-hidden": Regression(
        "replicator_verify", "hide_from_replicators:app/c sleep:2 put:app/c observe"
    ),
    "add-server-drops-client-settings": Regression(
        "commands_finish", "add_server restart:client-2 settle execute:1"
    ),
    "doctor-wrong-server-certificate": Regression(
        "doctor", "install_wrong_certificate observe"
    ),
    "empty-primary-erases-secondary": Regression(
        "operation", "rebuild_primary settle put:app/a"
    ),
}

EXPECTED_FAILURES: dict[str, str] = {}
"""The unfixed faults, and the steps that generated sequences omit for each."""

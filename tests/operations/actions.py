"""The operator's actions, and the accidents.

An action yields once: while its state lasts or its command runs. A second action can
take place at that point. Afterwards, the action follows the manual's recovery steps.
"""

import contextlib
import functools
import math
import signal

from lossy_link import LINKS

from operations import network, remote_rules, rules, users
from operations.day import ALERT_FOR_S
from operations.host import FRONT, PLANNED, REMOTE_DATACENTER, SERVERS, Host
from operations.journal import EVERYTHING
from operations.remote import WATCHED_KEY
from operations.rules import DETECTION_S, PROPAGATION_S

action = contextlib.contextmanager


@contextlib.contextmanager
def absent(day, host, why, seconds=PROPAGATION_S):
    """Within the block, no reader may send requests to the host."""
    host.absences.append(why)
    with rules.readers_avoid(day, host.service, {host.name}, why, seconds):
        yield
    host.absences.remove(why)


def returns(day, host, seconds=PROPAGATION_S):
    if not host.absences:
        rules.readers_use(day, host.service, {host.name}, seconds)


def maint(day, host, flag):
    day.run(f"pyconsul maint -config-dir={host.config} {flag}", None, host)


@contextlib.contextmanager
def agent_is_down(day, host):
    """Programs must retry while their own agent is down, and its sessions end."""
    with contextlib.ExitStack() as stack:
        if host.name == FRONT:
            # The sender of the alerts waits for a lock-delay, which exceeds our -for.
            stack.enter_context(day.excuse("alert cluster", linger=20))
        with day.excuse(f"agent {host.name}"):
            yield


@contextlib.contextmanager
def can_reserve_a_slot(day, host):
    """A host that is lost during its turn keeps its slot, also after a restart."""
    if not day.has_rollouts or host.is_server:
        yield
        return
    day.slots_free_at = math.inf
    yield
    day.slots_free_at = day.clock() + rules.RESERVATION_S


# Planned work on hosts


@action
def drain(day, name, scope):
    host = day.hosts[name]
    target = f"-node={name}" + " -service=web" * (scope == "service")
    day.run(f"pyconsul maint -enable {target} -reason=disk")
    with absent(day, host, "drained"):
        yield
    day.run(f"pyconsul maint -disable {target}")
    returns(day, host)


@action
def maintenance(day, name):
    host = day.hosts[name]
    maint(day, host, "-enable")
    with absent(day, host, "in maintenance"):
        yield
    maint(day, host, "-disable")
    returns(day, host)


@action
def patch(day, name):
    """Drain a host as the guides' loops do, which must spare the last serving one."""
    host, serving = day.hosts[name], day.serving
    # The wait also fails for a host that a bad release has left drained.
    can_fail = serving == [host] or (host in day.clients and host not in serving)
    line = f"pyconsul wait -node={name} -drainable -timeout={3 if can_fail else 30}s"
    status, output = day.attempt(line)
    if status and not can_fail:
        day.report("command", f"`{line}` exited with {status}: {output}")
    with contextlib.nullcontext() if status else maintenance(day, name):
        day.sleep(1)
        yield


def restart_in_turn(day, names):
    """Run the loop of the host maintenance guide."""
    for host in map(day.hosts.get, names):
        day.retry("pyconsul operator upgrade check")
        day.run(f"pyconsul wait -node={host.name}")
        maint(day, host, "-enable")
        with contextlib.ExitStack() as stack:
            with absent(day, host, "in maintenance"):
                stack.enter_context(agent_is_down(day, host))
                if host.is_server:
                    day.rush.set()
                host.agent.stop()
                day.rush.clear()
                host.agent.start()
                day.wait(lambda h=host: day.agent_responds(h), DETECTION_S)
            day.retry(f"pyconsul maint -config-dir={host.config} -disable", None, host)
            day.run(f"pyconsul wait -node={host.name} -service={host.service}")
        returns(day, host)


@action
def restart_agents(day, which):
    names = {"servers": SERVERS, "all": list(day.hosts)}.get(which)
    names = names or [find(day, which).name]
    loop = day.spawn(restart_in_turn, day, names)
    yield
    loop.join()
    day.retry("pyconsul operator upgrade check")


@action
def restart_in_place(day, which, delay_s):
    """Restart client agents while the other actions last. This explains no failure."""
    day.sleep(int(delay_s))
    for host in day.clients:
        if which in (host.name, "all") and host.is_intact:
            day.run(f"pyconsul restart -config-dir={host.config}", None, host)
    yield


@action
def power_off(day, name, how):
    """Take a host out of service, and cut its power to repair it."""
    host = day.hosts[name]
    idle = drain(day, name, "node") if how == "drained" else maintenance(day, name)
    with contextlib.ExitStack() as stack, idle:
        stack.enter_context(agent_is_down(day, host))
        stack.enter_context(can_reserve_a_slot(day, host))
        host.absences.append("off")
        host.power_off()
        day.wait(lambda: day.has_failed(host), DETECTION_S)
        day.sleep(ALERT_FOR_S + 2)
        yield
        host.agent.start()
        host.app.start()
        day.wait(lambda: day.agent_responds(host), DETECTION_S)
        day.wait(lambda: day.own_checks_pass(host), DETECTION_S)
        host.absences.remove("off")


def start_new_host(day, host, release=None):
    host.install_agent()
    host.install_app(release)
    day.wait(lambda: day.own_checks_pass(host), DETECTION_S)


def terminate(host):
    host.app.stop()
    host.agent.stop()
    host.erase()


@action
def add_host(day, release=None):
    host = day.spare = day.spare or Host(day, "c5")
    host.absences.append("new")
    day.hosts[host.name] = host
    start_new_host(day, host, release)
    host.absences.remove("new")
    returns(day, host, DETECTION_S)
    rules.hosts_run(day, PROPAGATION_S, mode=day.mode)
    yield
    maint(day, host, "-enable")
    with absent(day, host, "in maintenance"):
        terminate(host)
    del day.hosts[host.name]


@action
def replace_host(day, name):
    """An autoscaler removes a drained host, and gives its name to a new machine."""
    host = day.hosts[name]
    with contextlib.ExitStack() as stack, drain(day, name, "node"):
        stack.enter_context(agent_is_down(day, host))
        host.absences.append("off")
        terminate(host)
        yield
        start_new_host(day, host)
        host.absences.remove("off")
        rules.an_idle_new_host_is_reported(day)


# Accidents


@action
def fill_disk(day, name):
    host = day.hosts[name]
    with day.excuse(f"alert {name}"), contextlib.ExitStack() as stack:
        with day.excuse("application"):
            (host.app.directory / "disk-full").touch()
            stack.enter_context(absent(day, host, "failing"))
        rules.an_outage_raises_an_alert(day, name)
        yield
        stack.close()
        (host.app.directory / "disk-full").unlink()
        returns(day, host, DETECTION_S)


@contextlib.contextmanager
def outage(day, host, why, begin):
    """Let a host fail. The users and the readers must recover within the limits."""
    lasting = [f"agent {host.name}", f"alert {host.name}"]
    if host.is_server:
        lasting += ["connections", "alert cluster"]
    slot = can_reserve_a_slot(day, host)
    with day.excuse(*lasting), slot, contextlib.ExitStack() as stack:
        with day.excuse("cluster" if host.is_server else "application"):
            begin()
            stack.enter_context(absent(day, host, why, DETECTION_S))
            rules.writes_work_again(day)
        rules.an_outage_raises_an_alert(day, host.name)
        yield stack.close
        returns(day, host, DETECTION_S)
        rules.writes_work_again(day)
        day.retry("pyconsul operator upgrade check")


def find(day, name):
    if name in ("leader", "follower"):
        [leader] = day.names({day.api("status/leader").partition(":")[0]})
        name = leader if name == "leader" else min(set(SERVERS) - {leader})
    return day.hosts[name]


@action
def kill(day, name):
    host = find(day, name)
    with outage(day, host, "dead", host.power_off) as end_absence:
        yield
        end_absence()
        host.agent.start()
        host.app.start()


@action
def cut_off(day, name, application):
    """Unplug a host. Its application might fail, as a database demotes itself."""
    host = find(day, name)
    flag = host.app.directory / "disk-full"

    unplug = functools.partial(network.connect, host.name, False)
    with outage(day, host, "cut off", unplug) as end_absence:
        yield
        if application == "fails":
            flag.touch()
            day.sleep(10)
        else:
            end_absence()
        # The host has declared the others failed, and gossip briefly believes it.
        with day.excuse("alert cluster", linger=20), day.excuse(EVERYTHING):
            network.connect(host.name, True)
            day.wait(lambda: not day.has_failed(host), DETECTION_S)
            rules.healthy_hosts_outlast_a_partition(day, host)
        if application == "fails":
            day.sleep(rules.RELAPSE_S + 1)
            end_absence()
            flag.unlink()


# Overrides


@action
def switch_versions(day):
    for colour in ("blue", "green"):
        rule = f"-service=web -tag={colour} -add-tag=live web-live"
        day.run(f"pyconsul override set {rule}")
        live = {host.name for host in day.clients if host.colour == colour}
        others = set(day.hosts) - live
        with rules.readers_avoid(day, "live.web", others, "not live"):
            if live & {host.name for host in day.serving}:
                # A deployment can have drained the only live host.
                rules.readers_use(day, "live.web", live, DETECTION_S)
            if colour == "green":
                yield
    day.run("pyconsul override delete web-live")


@action
def weight_canary(day):
    day.run("pyconsul override set -service=web -weight=3 web-stable")
    day.run("pyconsul override set -service=web -tag=green -weight=1 web-canary")
    rules.haproxy_has_weights(day, blue=3, green=1)
    yield
    day.run("pyconsul override delete web-stable")
    day.run("pyconsul override delete web-canary")
    rules.haproxy_has_weights(day, blue=1, green=1)


# Deployments


def exec_line(day, selection, drain_s=1, healthy_s=2):
    # The drain is longer than a check needs to fail, as the guide requires.
    drain_s = 3 if day.release.startswith("fragile") else drain_s
    timeout_s = healthy_s + (2 if day.release.startswith("broken") else 18)
    flags = f"{selection} -drain={drain_s}s -healthy-for={healthy_s}s"
    flags += f" -health-timeout={timeout_s}s {day.deploy_script}"
    return f"pyconsul exec -service-name=web {flags}"


def start_exec(day, batch):
    return day.start(exec_line(day, f"-batch={batch}"), "exec")


@contextlib.contextmanager
def rolling_restart(day, batch, is_repeat=False):
    release, started = day.release, day.now()
    must_succeed = release.startswith("good") and day.is_intact and len(day.serving) > 1
    process, result = start_exec(day, batch), {}
    yield result
    status, output = day.finish(process)
    if day.is_excused(["cluster"], started, day.now()):
        must_succeed = False
    # A finished node that restarts for another reason stops the run.
    restarts = ["change_key", *["add_cache"] * (day.set_up.app == "template")]
    if any(day.has_overlapped(name, started) for name in restarts):
        must_succeed = False
    if must_succeed:
        has_rival = day.has_overlapped(f"deploy_again:{batch}", started)
        run = "repeated" if is_repeat else "concurrent" if has_rival else "single"
        rules.a_good_release_succeeds(day, run, status, output)
    rules.a_deployment_reports_the_truth(day, release, status)
    if is_repeat and status == 0:
        rules.no_drain_is_left(day, "a repeated run")
    result["status"] = status


def repair(day, host):
    """Deploy to one host, which also lifts the drains of earlier runs."""
    status, output = day.attempt(exec_line(day, f"-node='^{host.name}$'"), "exec")
    if status:
        # No release passes its check on a host whose disk is full.
        if host.is_intact:
            day.report("exec", f"the guide's repair ended with {status}: {output}")
        host.deploy()
    elif host.name in rules.drained_by_exec(day):
        day.report("exec", "a drain is left after the guide's repair")


def repair_hosts(day):
    """Restart each host that runs a bad release, and resume the other hosts."""
    for host in day.clients:
        if not host.has_good_release:
            repair(day, host)
    for name in rules.rule_names(day):
        if name.startswith("exec:"):
            day.run(f"pyconsul override delete {name}", "exec")
    for host in day.serving:
        returns(day, host)


@action
def deploy(day, batch):
    day.release = day.version("good")
    with rolling_restart(day, batch) as result:
        day.sleep(2)
        yield
    if result["status"] == 0:
        rules.no_drain_is_left(day, "status 0")
    repair_hosts(day)


@action
def deploy_again(day, batch):
    """A second operator starts the same deployment."""
    with rolling_restart(day, batch):
        yield


@action
def deploy_and_scale(day, change):
    """An autoscaler adds a host with the old release, or removes one, during a run."""
    old = day.release
    # The run goes from c2 to the added host, and ends with the called agent's.
    slow = day.hosts["c2" if change.endswith("early") else FRONT]
    with contextlib.ExitStack() as added:
        if change.startswith("leaves"):
            added.enter_context(add_host(day))
        day.release = day.version("good")
        with rolling_restart(day, "25%") as result, slow.restarting:
            day.wait(lambda: slow.name in rules.drained_by_exec(day), 2 * DETECTION_S)
            if change.startswith("leaves"):
                added.close()
            else:
                added.enter_context(add_host(day, old))
        if result["status"] == 0:
            rules.no_drain_is_left(day, "status 0")
        repair_hosts(day)
    yield


@contextlib.contextmanager
def departed(day, host, how):
    """Shut a host down or cut its power, and start it again after the block."""
    lasting = day.excuse(f"agent {host.name}", f"alert {host.name}")
    with lasting, can_reserve_a_slot(day, host):
        with contextlib.ExitStack() as stack:
            with day.excuse("application"):
                if how == "dies":
                    host.power_off()
                else:
                    host.app.stop()
                    host.agent.stop()
                stack.enter_context(absent(day, host, "off", DETECTION_S))
                day.wait(lambda: day.has_failed(host), DETECTION_S)
            yield
        host.agent.start()
        host.app.start()
        day.wait(lambda: day.own_checks_pass(host), DETECTION_S)


@action
def deploy_and_depart(day, how, phase, flag):
    """The second host of a run leaves or loses power in one phase."""
    with contextlib.ExitStack() as stack:
        if len(day.clients) < 3:
            stack.enter_context(add_host(day))
        _, first, host, *_ = day.clients
        release = day.release = day.version("good")
        selection = "-batch=1" + " -skip-departed" * (flag == "skip")

        def is_drained(one):
            return one.name in rules.drained_by_exec(day)

        has_begun = {
            "waiting": lambda: is_drained(first),
            "drain": lambda: is_drained(host),
            "command": lambda: release in host.commands,
            "checks": lambda: host.has_run(release) and day.own_checks_pass(host),
            "finished": lambda: release in host.commands and not is_drained(host),
        }
        # A slow command keeps the run from ending before the catalog shows the change.
        slow = {"waiting": first, "drain": host, "command": host}.get(phase, day.front)
        with contextlib.ExitStack() as absence:
            if phase == "before":
                absence.enter_context(departed(day, host, how))
            with slow.restarting:
                process = day.start(exec_line(day, selection, 3, 4), "exec")
                if phase != "before":
                    if not day.wait(has_begun[phase], 2 * DETECTION_S):
                        day.report("exec", f"the run never reached the phase {phase}")
                    absence.enter_context(departed(day, host, how))
            status, output = day.finish(process)
            rules.a_deployment_reports_the_truth(day, release, status)
            is_excused = how == "leaves" and phase in ("before", "waiting")
            if flag == "skip" or is_excused:
                rules.a_departure_is_no_failure(day, status, output)
            elif how == "dies" or phase == "command":
                rules.a_dead_host_fails_the_run(day, status, output)
            if flag == "default" and phase in ("command", "checks") and status:
                rules.a_failure_stops_the_run(day, release, 2)
        repair_hosts(day)
    yield


@action
def deploy_at_once(day):
    """One batch has the whole service, which must serve again long before it ends."""
    release = day.release = day.version("good")

    def passes(host):
        return host.has_run(release) and day.own_checks_pass(host)

    with day.excuse("outage"):
        line = exec_line(day, "-batch=100%", healthy_s=2 * PROPAGATION_S)
        process = day.start(line, "exec")
        day.wait(lambda: all(map(passes, day.clients)), DETECTION_S)
        for host in day.clients:
            returns(day, host)
    rules.a_good_release_succeeds(day, "simultaneous", *day.finish(process))
    yield


@contextlib.contextmanager
def unrepaired(day):
    """Within the block, the hosts stay as a stopped run has left them."""
    drained = rules.drained_by_exec(day)
    left = [(host, "drained") for host in day.clients if host.name in drained]
    left += [(host, "broken") for host in day.clients if not host.has_good_release]
    for host, why in left:
        host.absences.append(why)
    yield
    for host, why in left:
        host.absences.remove(why)


@action
def deploy_badly(day, quality, recovery):
    bad = day.release = day.version(quality)
    with contextlib.ExitStack() as stack:
        if quality == "fragile":
            alerts = [f"alert {host.name}" for host in day.clients]
            stack.enter_context(day.excuse(bad, *alerts))
        outage_start = day.now()
        # Of two hosts, the first fails under traffic only while the second is drained.
        is_exposed = quality == "fragile" and len(day.serving) == 2
        with day.excuse(*["outage"] * is_exposed), rolling_restart(day, "25%"):
            pass
        if quality == "broken":
            rules.a_failure_stops_the_run(day, bad, 1)
        if not rules.a_bad_release_spares_a_host(day, bad):
            # That finding covers the outage that follows.
            stack.enter_context(day.excuse("outage", since=outage_start))
        with unrepaired(day):
            yield
        day.release = day.version("good")
        if recovery == "repeat":
            with rolling_restart(day, "50%", is_repeat=True):
                pass
        repair_hosts(day)


@action
def deploy_and_crash(day):
    """The first host crashes under traffic, and is back before the second resumes."""
    release = day.release = day.version("leaky")
    first, second, *_ = *day.clients[1:], day.front
    flag = first.app.directory / "memory-full"

    def passes(host):
        return host.has_run(release) and day.own_checks_pass(host)

    process = day.start(exec_line(day, "-batch=1", healthy_s=14), "exec")
    if not day.wait(lambda: passes(second), 2 * DETECTION_S):
        day.report("exec", "the run never reached its second host")
    # An earlier failure would look like a peer that the restart has disturbed.
    started = day.now()
    day.sleep(6)
    is_exposed = len(day.serving) == 2
    with day.excuse("application", f"alert {first.name}", *["outage"] * is_exposed):
        flag.touch()
        day.wait(lambda: not flag.exists() and passes(first), DETECTION_S)
        returns(day, first, DETECTION_S)
    rules.a_crash_is_the_only_exit(day, first)
    has_stalled = day.is_excused([], started, day.now())
    status, output = day.finish(process)
    # A stall restarts the second host's wait, so the run might not see a crash.
    if not has_stalled:
        rules.a_crash_fails_the_run(day, status, output)
        rules.a_failure_stops_the_run(day, release, 2)
    day.release = day.version("good")
    repair_hosts(day)
    yield


@action
def interrupt_deploy(day, how):
    day.release = day.version("good")
    process = start_exec(day, "50%")
    day.wait(lambda: rules.drained_by_exec(day) or process.poll() is not None, 30)
    day.sleep(1)
    process.send_signal(signal.SIGINT if how == "ctrl-c" else signal.SIGHUP)
    rules.a_deployment_reports_the_truth(day, day.release, day.finish(process)[0])
    if how == "hangup":
        rules.no_drain_is_left(day, "a hangup")
    with unrepaired(day):
        yield
    with rolling_restart(day, "50%", is_repeat=True):
        pass
    repair_hosts(day)


# Keys and other services


def put_mode(day, mode):
    day.run(f"pyconsul kv put config/web/mode {mode}", "rollout")


def wait_for_rollout(day):
    line = "pyconsul rollout wait -timeout=2m rollouts/web config/web/mode"
    return day.attempt(line, "rollout")


@action
def change_key(day):
    is_alone = len(day.serving) == 1
    is_held = is_alone and any(PLANNED & set(host.absences) for host in day.clients)
    # Beside peers that have merely failed, a rollout restarts the last serving host.
    with day.excuse(*["outage"] * (is_alone and not is_held)):
        day.mode = day.version("good")
        put_mode(day, day.mode)
        yield
        if is_held:
            rules.the_last_serving_host_is_held(day)
            return
        # A host that is down or failing can keep the command waiting.
        if day.is_intact:
            status, output = wait_for_rollout(day)
            if status:
                day.report("rollout", f"`wait` exited with {status}: {output}")
        rules.hosts_run(day, 3 if day.is_intact else 2 * DETECTION_S, mode=day.mode)
        for host in day.serving:
            returns(day, host, DETECTION_S)


@action
def change_key_badly(day, quality, recovery):
    # A write stops the last release, which a host that was absent might still lack.
    rules.hosts_run(day, DETECTION_S, mode=day.mode)
    bad = day.version(quality)
    with day.excuse("alert rollout", bad):
        put_mode(day, bad)
        rules.a_bad_value_stops_at_the_canary(day, bad, wait_for_rollout(day)[0])
        is_released = sum(host.has_run(bad) for host in day.serving) > 1
        if not is_released:
            rules.hosts_run(day, DETECTION_S, mode=day.mode, ok=True)
            rules.an_outage_raises_an_alert(day, "rollout")
        yield
        if recovery == "urgent" and not is_released:
            day.run(f"pyconsul kv put config/web/limit {day.serial}", "rollout")
            line = "pyconsul rollout release -dry-run rollouts/web"
            rules.a_release_names_the_failed_value(day, day.attempt(line, "rollout")[1])
        if recovery == "fix" and not is_released:
            day.mode = day.version("good")
            put_mode(day, day.mode)
        else:
            flag = " -previous" * is_released
            day.run(f"pyconsul rollout revert{flag} rollouts/web", "rollout")
        rules.hosts_run(day, 2 * DETECTION_S, mode=day.mode, ok=True)


@action
def change_timeout(day, quality):
    """Change the key that HAProxy's template reads. HAProxy rejects a bad value."""
    value = day.new_timeout()
    if quality == "good":
        day.run(f"pyconsul kv put app/timeout {value}")
        yield
        rules.haproxy_follows(day, value)
        return
    day.run("pyconsul kv put app/timeout soon")
    rules.a_rejected_file_is_reported(day)
    yield
    if "soon" in (day.haproxy_directory / "haproxy.cfg").read_text():
        day.report("effect", "HAProxy's file has a value that it rejects")
    day.run(f"pyconsul kv put app/timeout {value}")
    rules.haproxy_follows(day, value)


@action
def add_cache(day):
    """Add an instance of a service that the application's template lists."""

    def expect(count):
        def is_listed():
            return len(users.dns(day, "cache")) == count

        rules.eventually(day, f"DNS lacks {count} cache instances", is_listed)
        if day.set_up.app == "template":
            rules.hosts_run(day, 2 * DETECTION_S, caches=str(count))
            for host in day.serving:
                returns(day, host)

    node = {"Node": "external", "Address": day.hosts["s1"].address}
    service = {"Service": "cache", "Port": 6379}
    day.api("catalog/register", "PUT", {**node, "Service": service})
    expect(1)
    yield
    day.api("catalog/deregister", "PUT", {"Node": "external"})
    expect(0)


# The second datacenter


@action
def deploy_remotely(day):
    remote = day.remote
    remote.release = day.version("remote")
    line = exec_line(day, f"-datacenter={REMOTE_DATACENTER} -batch=1")
    status, output = day.attempt(line, "exec")
    rules.a_good_release_succeeds(day, "remote", status, output)
    if not status and remote.host.state().release != remote.release:
        day.report("exec", "status 0, but the remote host runs its old release")
    yield


@action
def cut_link(day, length, template):
    """Lose the other datacenter. In a long cut, the firewall forgets everything."""
    remote = day.remote
    with day.excuse("link", "alert cluster"):
        remote.is_cut = True
        remote.link.cut()
        forgotten_at = day.now() + LINKS[day.set_up.link].idle_s + 1
        key = remote.edit()
        remote.api(f"kv/{WATCHED_KEY}", "PUT", day.version("watched"))
        if template == "restarts":
            day.template.restart()
        remote_rules.local_updates_continue(day)
        yield
        if length == "long":
            remote_rules.an_edit_arrives_or_is_reported(day, key)
            day.sleep(forgotten_at - day.now())
            remote_rules.local_updates_continue(day)
        remote.link.repair()
        remote.is_cut = False
        remote_rules.everything_catches_up(day)

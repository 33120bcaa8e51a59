"""The changes that ``secure-init`` makes to a cluster's directory."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property

from pyconsul.cli import ports
from pyconsul.cli.target_agent import INSTALLED

from . import secure_init_edits as edits
from . import secure_init_files as files
from .certificates import CertificateAuthority, create_ca, load_ca
from .secure_init_directory import Directory
from .secure_init_files import CA, KEEP, Cluster

_CONFIG = "pyconsul.hcl"
_RECOVERY = "recovery.hcl"
_CA_KEY = "tls/ca-key.pem"
_CA_DAYS = 3650
_REPLICATION_RULES = (
    'acl = "write" operator = "write" '
    'service_prefix "" { policy = "read" intentions = "read" }'
)


@dataclass
class Steps:
    """Changes ``directory`` and ``primary``; each method can raise ``ValueError``."""

    directory: Directory
    primary: Cluster
    days: int

    def create_cluster(self) -> None:
        """Create the CA, the operator's credentials and the primary datacenter."""
        directory, cluster, path = self.directory, self.primary, self.directory.path
        if directory.read(f"{cluster.client_folder}/{_CONFIG}"):
            raise ValueError(
                f"{path} contains a cluster, but {KEEP}/{files.SETTINGS} is missing. "
                f"Put {path}/{KEEP} back, or use another -dir for a new cluster."
            )
        pair = create_ca(cluster.domain, _CA_DAYS)
        token = {"management.token": cluster.management.encode() + b"\n"}
        directory.create(KEEP, {CA: pair.certificate, _CA_KEY: pair.key} | token)
        self._issue(cluster, KEEP, "cli")
        directory.say(
            f"Wrote {path}, which contains a directory for each server, and:",
            f"  {path}/client  for all client agents",
            f"  {path}/{KEEP}    keep private: the CA key and the management token",
        )
        self._create_datacenter(cluster)
        tunnel = "run ssh -N -L 8500:127.0.0.1:8500 HOST,"
        directory.say(
            "",
            "To use the web UI, add ui_config { enabled = true } to an agent's "
            "settings,",
            *([] if cluster.is_local_trial else [tunnel]),
            "open /ui/ on its HTTP port, and log in with the management token.",
        )
        self._say_ports(cluster)
        directory.say(
            f"To add a server later, run here: pyconsul secure-init -dir={path} IP"
        )

    def add_datacenter(
        self, name: str, addresses: Sequence[str], *, area: bool = False
    ) -> None:
        """Create a secondary that joins the WAN pool, or an area with the primary."""
        if area:
            self.primary.areas.append(name)
        cluster, path = self.primary.add_secondary(name, addresses), self.directory.path
        self.directory.say(
            f"Added the datacenter {name} to {path}, with a directory for each server, "
            "and:",
            f"  {path}/{cluster.client_folder}  for its client agents",
        )
        self._create_datacenter(cluster)
        self.directory.say("")
        for folder in map(self.primary.server_folder, self.primary.servers):
            if area:
                self.directory.create(folder, files.area_config(cluster))
                self.directory.say(
                    f"Added {files.area_file(cluster)} to {path}/{folder}. Copy it to "
                    "that server, and reload the server."
                )
            elif config := self.directory.read(f"{folder}/{_CONFIG}"):
                self.directory.replace(folder, {_CONFIG: edits.with_wan_joins(config)})
        self._update_wan_joins(cluster, addresses, ())
        self._say_ports(cluster)

    def change_servers(
        self, cluster: Cluster, added: Sequence[str], removed: Sequence[str]
    ) -> None:
        """Add and remove servers, and update the files that list them."""
        say, path, old = self.directory.say, self.directory.path, list(cluster.servers)
        kept = [address for address in old if address not in removed]
        if not (kept or added or cluster.primary):
            raise ValueError(
                f"Cannot remove all servers of {cluster.datacenter}. To replace them, "
                "also specify the new addresses."
            )
        cluster.servers[:] = [*kept, *added]
        cluster.founders[:] = [one for one in cluster.founders if one not in added]
        if added:
            say(
                f"Added servers to {path}. To install them (they join the cluster "
                "automatically):"
            )
            self._create_servers(cluster, added)
            for address in old:
                self._stop_bootstrapping(cluster, address)
            if not kept:
                self._recover_from(old, cluster)
        if cluster.servers:
            for folder in (cluster.client_folder, *map(cluster.server_folder, kept)):
                self._update_joins(folder, "retry_join", cluster, added, removed)
            self._update_address(cluster, removed)
        else:
            del self.primary.secondaries[cluster.datacenter]
            say(f"Removed the datacenter {cluster.datacenter}, which has no servers.")
        self._update_wan_joins(cluster, added, removed)
        self._update_areas(cluster, added, removed)
        for address in removed:
            when = "Once the new servers are voters, run" if added else "Run"
            folder = f"{path}/{cluster.server_folder(address)}"
            installed = folder if files.is_loopback(address) else INSTALLED
            say(
                f"Removed {address}. {when} this on {address}, and disable its unit:",
                f"  pyconsul leave -config-dir={installed}",
                "If it has failed, run pyconsul force-leave -prune NODE instead. Then "
                f"delete {folder}.",
                "Also delete that server's configuration and data, which contain the "
                "cluster's tokens and keys.",
            )

    def open_grpc_port(self) -> None:
        """Open the gRPC TLS port of every server."""
        self.primary.grpc_tls = True
        for cluster in self.primary.datacenters():
            for address in cluster.servers:
                folder = cluster.server_folder(address)
                self.directory.create(folder, files.grpc_config(cluster, address))
        self.directory.say(
            f"Added grpc.hcl to each server's directory in {self.directory.path}. Copy "
            "it to that server, and restart the servers one at a time."
        )
        self._say_ports(self.primary)

    def renew(self) -> None:
        """Issue new certificates in all datacenters."""
        self._issue(self.primary, KEEP, "cli")
        for cluster in self.primary.datacenters():
            for address in cluster.servers:
                self._issue(cluster, cluster.server_folder(address), "server", address)
            if not cluster.signs_clients:
                self._issue(cluster, cluster.client_folder, "client")
        say, path = self.directory.say, self.directory.path
        end = self._authority.certificate.not_valid_after_utc
        days = min(self.days, (end - datetime.now(UTC)).days)
        say(f"Renewed all certificates in {path}; they are valid for {days} days.")
        if days < self.days:
            say(
                f"Their CA expires on {end:%Y-%m-%d}, and -renew does not extend it. "
                'Before then, follow "Replace the TLS CA and certificates" in the '
                "guide to rotating secrets."
            )
        if self.primary.signs_clients:
            say(
                "Copy each server's directory to that server again. Servers reload "
                "the certificates automatically.",
                "Client agents renew their certificates automatically.",
            )
        else:
            say(
                "Copy each directory to its machines again. Agents reload the "
                "certificates automatically."
            )

    def repair(self) -> None:
        """Correct the files after a move, or after an older release added servers."""
        for cluster in self.primary.datacenters():
            self._update_paths(cluster)
            if len(cluster.servers) > 1:
                for address in cluster.servers:
                    self._stop_bootstrapping(cluster, address)

    @cached_property
    def _ca(self) -> bytes:
        return self.directory.read(f"{KEEP}/{CA}", required=True)

    @cached_property
    def _authority(self) -> CertificateAuthority:
        key = self.directory.read(f"{KEEP}/{_CA_KEY}", required=True)
        return load_ca(self._ca, key)

    def _issue(self, cluster: Cluster, folder: str, kind: str, host: str = "") -> None:
        old = self.directory.read(f"{folder}/{files.CERT}")
        issued = files.certificate(cluster, self._authority, kind, self.days, host, old)
        self.directory.replace(folder, issued)

    def _create_datacenter(self, cluster: Cluster) -> None:
        directory = self.directory
        directory.say("", "Next steps:")
        self._create_servers(cluster, cluster.servers)
        client = {
            _CONFIG: files.client_config(cluster),
            "tokens.hcl": files.client_tokens(cluster),
            CA: self._ca,
        }
        directory.create(cluster.client_folder, client)
        if not cluster.signs_clients:
            self._issue(cluster, cluster.client_folder, "client")
        script = files.environment(cluster, directory.absolute(KEEP))
        directory.create(KEEP, {cluster.script: script})
        first = f"{directory.path}/{cluster.server_folder(cluster.servers[0])}"
        installed = first if cluster.is_local_trial else INSTALLED
        directory.say(
            "",
            "Then load the admin credentials into this shell:",
            f"  . {directory.path}/{KEEP}/{cluster.script}",
            "  pyconsul members",
            "",
            "The commands leave, reload and maint act on one agent. Run them on its "
            "host, with its directory:",
            f"  pyconsul reload -config-dir={installed}",
        )

    def _create_servers(self, cluster: Cluster, addresses: Sequence[str]) -> None:
        directory, say = self.directory, self.directory.say
        replication = self._replication_token() if cluster.primary else ""
        for address in addresses:
            folder = cluster.server_folder(address)
            config = files.server_config(cluster, address, replication)
            directory.create(folder, {_CONFIG: config, CA: self._ca})
            directory.create(folder, files.grpc_config(cluster, address))
            for peer in cluster.area_peers():
                directory.create(folder, files.area_config(peer))
            self._issue(cluster, folder, "server", address)
            name = f"{directory.path}/{folder}"
            if cluster.is_local_trial:
                say(f"  pyconsul agent -config-dir={name} -data-dir={name}/data &")
            else:
                host = f"[{address}]" if ":" in address else address
                say(f"  scp -r {name}/. root@{host}:/etc/pyconsul/")
        if not cluster.is_local_trial:
            say("  and on each machine:")
            say("  chown -R pyconsul: /etc/pyconsul && systemctl restart pyconsul")
            say("  systemctl enable pyconsul")

    def _recover_from(self, removed: Sequence[str], cluster: Cluster) -> None:
        """Let servers that replace all others get the data from the removed ones.

        The guide for a restore overwrites this file. Otherwise a rehearsal would join
        the running cluster, and restore its snapshot there.
        """
        for folder in map(cluster.server_folder, cluster.servers):
            self.directory.create(folder, {_RECOVERY: files.recovery_config(removed)})
        self.directory.say(
            f"No old server remains, so {_RECOVERY} makes the new servers join "
            f"{', '.join(removed)} and copy the data. Delete that file once the old "
            "servers have left, or before you start servers to restore a snapshot."
        )

    def _replication_token(self) -> str:
        # Only the running cluster can create it, and this command works offline.
        name, path = f"{KEEP}/replication.token", self.directory.path
        words = self.directory.read(name).decode("utf-8-sig").split()
        if len(words) != 1:
            raise ValueError(
                "A secondary datacenter needs the secret of a replication token in "
                f"{path}/{name}. Create it in {self.primary.datacenter}, and run this "
                "command again:\n"
                f"  . {path}/{KEEP}/env.sh; umask 077\n"
                "  pyconsul acl policy create -name=replication "
                f"-rules='{_REPLICATION_RULES}'\n"
                "  pyconsul acl token create -policy-name=replication | "
                f"awk '/^SecretID/ {{ print $2 }}' > {path}/{name}"
            )
        return words[0]

    def _update_wan_joins(
        self, cluster: Cluster, added: Sequence[str], removed: Sequence[str]
    ) -> None:
        """Update the addresses of ``cluster`` in the datacenters that join it."""
        for peer in cluster.wan_peers():
            for folder in map(peer.server_folder, peer.servers):
                self._update_joins(folder, "retry_join_wan", cluster, added, removed)

    def _update_areas(
        self, cluster: Cluster, added: Sequence[str], removed: Sequence[str]
    ) -> None:
        """Update the addresses of ``cluster`` in the areas that its peers declare."""
        file = files.area_file(cluster)
        for peer in cluster.area_peers():
            for folder in map(peer.server_folder, peer.servers):
                self._update_joins(folder, "retry_join", cluster, added, removed, file)
        if not cluster.servers and cluster.datacenter in self.primary.areas:
            self.primary.areas.remove(cluster.datacenter)
            self.directory.say(
                f"Delete {file} from the directories and the servers of "
                f"{self.primary.datacenter}, reload those servers, and then run:",
                "  pyconsul operator area delete "
                f"-peer-datacenter={cluster.datacenter}",
            )

    def _update_joins(
        self,
        folder: str,
        key: str,
        cluster: Cluster,
        added: Sequence[str],
        removed: Sequence[str],
        file: str = _CONFIG,
    ) -> None:
        directory, name = self.directory, f"{self.directory.path}/{folder}/{file}"
        before = directory.read(f"{folder}/{file}")
        if cluster.servers and edits.listed(before, key) is None:
            directory.say(
                f"Found no {key} in {name}. The agents that use it must join "
                f"{', '.join(cluster.servers)}."
            )
            return
        after = edits.without_entries(before, key, removed)
        is_emptied = after != before and not edits.listed(after, key)
        after = edits.with_entries(after, key, cluster.servers if is_emptied else added)
        if after != before:
            directory.replace(folder, {file: after})
            directory.say(f"Updated {key} in {name}. Copy it to its machines.")

    def _stop_bootstrapping(self, cluster: Cluster, address: str) -> None:
        """Make a grown cluster's first server join the others if it loses its data."""
        directory, folder = self.directory, cluster.server_folder(address)
        before = directory.read(f"{folder}/{_CONFIG}")
        if (after := edits.without_bootstrap(before)) != before:
            after = edits.with_entries(after, "retry_join", cluster.servers)
            directory.replace(folder, {_CONFIG: after})
            directory.say(
                f"Removed bootstrap_expect = 1 from {directory.path}/{folder}/"
                f"{_CONFIG}. Copy the file to {address}, and restart that server after "
                "the others have joined. With the old file, it can start a second "
                "cluster if it loses its data.",
                f"If {address} has never run, start it once with -bootstrap-expect=1.",
            )
        elif not before and cluster.founders == [address]:
            text = f"Make sure that {address} no longer has bootstrap_expect = 1."
            if text not in directory.messages:
                directory.say(text)

    def _update_address(self, cluster: Cluster, removed: Sequence[str]) -> None:
        def change(name: str, value: str) -> str:
            if name == "CONSUL_HTTP_ADDR" and value in map(files.https_url, removed):
                return files.https_url(cluster.servers[0])
            return value

        script = self.directory.read(f"{KEEP}/{cluster.script}")
        if script and removed:  # A script of an earlier release lacks the mark.
            script = files.with_cluster_address(script)
        self._replace_script(cluster, edits.with_exports(script, change))

    def _update_paths(self, cluster: Cluster) -> None:
        keep = self.directory.absolute(KEEP)

        def change(name: str, value: str) -> str:
            file = files.CREDENTIALS.get(name)
            if not file or not value.endswith(os.path.join(KEEP, file)):
                return value
            path = os.path.join(keep, file)
            if not os.path.exists(value):
                return path if os.path.isabs(value) and "$" not in value else value
            if os.path.realpath(value) != os.path.realpath(path):
                self.directory.say(f"{cluster.script} uses {value} instead of {path}.")
            return value

        script = self.directory.read(f"{KEEP}/{cluster.script}")
        script = edits.with_exports(script, change) or files.environment(cluster, keep)
        self._replace_script(cluster, script)

    def _replace_script(self, cluster: Cluster, script: bytes) -> None:
        directory, name = self.directory, f"{KEEP}/{cluster.script}"
        if script != directory.read(name):
            directory.replace(KEEP, {cluster.script: script})
            directory.say(f"Updated {directory.path}/{name}. Load it again.")

    def _say_ports(self, cluster: Cluster) -> None:
        if cluster.is_local_trial:
            return
        say = self.directory.say
        grpc = [ports.GRPC_TLS] if cluster.grpc_tls else []
        say("", "Open these ports:")
        for port in (ports.RPC, ports.LAN, ports.WAN, ports.HTTPS, *grpc):
            say(f"  {port.label:<20}from {port.source} to {port.destination}")
        if cluster.primary and cluster.area_peers():
            say(
                f"Also open {ports.RPC.label} in both directions between the servers "
                f"of {cluster.datacenter} and {cluster.primary.datacenter}."
            )
        elif cluster.primary:
            both = f"{ports.RPC.label}, {ports.WAN.label}"
            say(f"Also open {both} between all servers of all datacenters.")

"""Snapshots are rehearsed and restored under traffic."""

from .manual import code

BACKUP = "operate/backup-and-restore.md"


def test_save_and_restore_a_snapshot(dc):
    with dc.procedure(BACKUP, "Restore a snapshot", harm={"lost writes"}) as (restore,):
        dc.run(*code(BACKUP, "Save a snapshot"))
        dc.run(
            f"pyconsul kv put newer 1; sleep 1\n{restore}fails pyconsul kv get newer"
        )


def test_a_rehearsal_on_a_copy_of_the_directory_does_not_join_production(dc):
    """The guide advises against this, but a reader might not follow the advice."""
    title = "Restore after losing all servers"
    removed = " ".join(f"-remove={dc.hosts[name].address}" for name in dc.servers)
    with dc.procedure(BACKUP, title, variant="on a copy") as (prepare, restore):
        dc.run(f"""
            mkdir copy; cp -a shops copy; cd copy
            pyconsul snapshot save backup.snap
            sed -i s,/root/shops,/root/copy/shops, shops/keep/env.sh
            pyconsul secure-init -dir=shops {removed} 10.0.0.4
            \n{prepare}
            cp recovery.hcl shops/server-10.0.0.4
        """)
        dc.start("s4", "copy/shops/server-10.0.0.4")
        dc.run(f"cd copy\n{restore}")
    assert "s4" not in dc.run("rm -r copy; pyconsul members")
    dc.remove("s4")

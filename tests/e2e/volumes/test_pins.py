"""Services keep what their data depends on: the host of a host path, the hostname, and a newly added volume."""

from fabfile.lab import demo_services
from tests.e2e.support.lab import eventually, extra_services, remove_volumes, service_host, service_lines, services
from tests.e2e.support.volumes import other_worker

MOVABLE = {"movable": "yes"}
LOGGER = {"command": ["sh", "-c", "echo started >>/srv/log/log; exec sleep infinity"], "labels": MOVABLE}


def test_drain_does_not_move_a_service_away_from_its_host_path(cluster):
    for host in ("w1", "w2"):
        cluster.run(host, "mkdir -p -m 777 /srv/lab-log")
    with extra_services(cluster, service_lines({"logger": LOGGER | {"volumes": ["/srv/lab-log:/srv/log"]}})):
        host = service_host(cluster, "logger")
        assert "nothing changed" in cluster.deploy()
        assert cluster.inv("service.scale", "logger", "2", "--yes").returncode != 0
        assert "its data in /srv/lab-log is on this host" in cluster.inv("host.drain", host, "--yes").stderr
        cluster.inv_ok("host.drain", host, "--yes", "--allow-downtime")
        try:
            assert not services(cluster)["logger"]["instances"]
        finally:
            cluster.inv_ok("host.undrain", host)
        cluster.wait_healthy()
        assert cluster.run(host, "cat /srv/lab-log/log") == "started\n" * 2
        assert cluster.run(other_worker(host), "ls /srv/lab-log") == ""


def test_container_keeps_its_hostname_when_its_volume_moves(cluster):
    demo_services.ensure_demo_image(["w1", "w2"])
    script = "/bin/busybox hostname >>/data/names; exec /bin/busybox sleep 9999"
    queue = {"image": demo_services.DEMO_IMAGE, "args": ["/bin/busybox", "sh", "-c", script], "labels": MOVABLE}
    with extra_services(cluster, service_lines({"queue": queue | {"volumes": ["queue:/data"]}})):
        target = other_worker(service_host(cluster, "queue"))
        cluster.inv_ok("volume.move", "queue", target, "--yes")
        eventually(lambda: cluster.run(target, "cat /var/lib/nexus-volumes/queue/names") == "queue-0\n" * 2)
    remove_volumes(cluster, "queue")


def test_version_that_has_served_with_a_new_volume_is_not_reverted(cluster):
    file = cluster.inventory.with_name("services.yml")
    before = {"command": ["sleep", "infinity"], "labels": MOVABLE}
    crash_once = "[ -e /srv/notes/note ] || { echo kept >/srv/notes/note; sleep 15; exit 1; }; exec sleep infinity"
    after = before | {"command": ["sh", "-c", crash_once], "volumes": ["notes:/srv/notes"]}
    with extra_services(cluster, service_lines({"notes": before})):
        host = service_host(cluster, "notes")
        file.write_text(file.read_text().replace(service_lines({"notes": before}), service_lines({"notes": after})))
        cluster.inv("deploy", "--yes")
        eventually(lambda: "was not reverted (it has served with notes)" in cluster.inv_ok("events"), 60)
        cluster.eventually(host, "cat /proc/$(systemctl show -P MainPID nexus-svc-notes)/root/srv/notes/note")
    remove_volumes(cluster, "notes")

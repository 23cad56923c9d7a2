"""docs/disasters.md is true: its commands run on three regions with three members of etcd, mutual TLS and access keys.

Each test unpacks all blocks of its sections, so a block that is added to the page fails here until it is run.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from tests.drills.disasters.ledger import Belongings, Ledger, create, drain, load, url_of, wait_for_more
from tests.drills.disasters.site import PAGE, UNITS, WAIT_S, Machine, Site, empty_site
from tests.postgres_server import PostgresServer, options_for
from tests.waiting import wait_for

pytestmark = [
    pytest.mark.timeout(1200),
    pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses, and GNU sed"),
]

PLAN, BACK_UP_SURVIVOR, RENEW_ETCD, RECOVER, NAME_NEW_MACHINES = PAGE["Two regions are lost"]
ADD_MACHINES = "".join(PAGE["Add machines"])
BACK_UP = "shadowq init . --backups /mnt/backups; ./deploy.sh"
ATTENTION = 3
ASK_AGAIN_S = 2.0
"""Each question starts the command line, which takes a second of CPU time."""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with empty_site(tmp_path) as made:
        yield made


def wait_for_plan(site: Site, command: str = PLAN) -> str:
    """The options that the first final plan tells the operator to add."""
    return wait_for(
        lambda: site.attempt(command)[1].partition("To proceed, rerun it with:")[2],
        WAIT_S,
        "a plan",
        poll_s=ASK_AGAIN_S,
    ).strip()


class Shop:
    """Starts the site, and is its application. ``sqs``: its client in london, which always survives."""

    def __init__(self, site: Site, shards: int = 1, more_queues: int = 0) -> None:
        site.start()
        self.site, self.sqs, far = site, site.client(site.machines[2]), site.client(site.machines[0])
        self.more = [f"orders-{number}" for number in range(more_queues)]
        self.for_more(lambda name: far.send_message(QueueUrl=create(far, name), MessageBody=name))
        self.ledgers = [Ledger("orders"), Ledger("orders.fifo")]
        for ledger in self.ledgers:
            create(far, ledger.name, Shards=str(shards))
        self.belongings = Belongings(far)
        self.found: dict[str, set[int]] = {}
        self.complete_ms: dict[str, int] = {}

    def for_more(self, step) -> list:
        with ThreadPoolExecutor(8) as pool:
            return list(pool.map(step, self.more))

    def load(self):
        return load([self.site.client(one, attempts=1) for one in self.site.machines[:3]], self.ledgers)

    def work(self) -> None:
        for ledger in self.ledgers:
            for _ in range(12):
                ledger.send(self.sqs)
            ledger.consume(self.sqs)

    def check_nothing_is_lost(self) -> None:
        self.belongings.check(self.sqs)
        for ledger in self.ledgers:
            ledger.check(found := ledger.drain(self.sqs))
            ledger.deleted |= dict.fromkeys(found, 0)
        assert "shop" in [key["user"] for key in self.site.json("keys list")]

    def lose_two_regions(self, *, silently: bool = False) -> None:
        """Under load. London's node is frozen before, and then restarts, so it never reads what came meanwhile."""
        frankfurt, paris, london = self.site.machines[:3]
        self.site.wait_until_complete()
        with self.load():
            wait_for_more(self.ledgers, 70)
            london.signal(signal.SIGSTOP, "node")
            wait_for_more(self.ledgers, 15)
            for machine in (frankfurt, paris):
                if silently:
                    machine.signal(signal.SIGSTOP, *UNITS)
                else:
                    machine.power_off()
            london.signal(signal.SIGKILL, "node")
        assert wait_for_plan(self.site) == "--without node-frankfurt node-paris --yes"
        self.complete_ms = {
            row["name"]: row["complete_ms"] for row in self.site.json("recover", ATTENTION)["plan"]["queues"]
        }

    def check_stated_loss(self) -> None:
        self.belongings.check(self.sqs)
        recorded = {row["name"]: row["complete_ms"] for row in self.site.json("recover")["recovered"]}
        assert all(at_ms >= self.complete_ms[name] for name, at_ms in recorded.items())
        for ledger in self.ledgers:
            found = self.found[ledger.name] = ledger.drain(self.sqs)
            ledger.check(found, recorded[ledger.name])
            assert ledger.owed() - found, "the survivor did not lag"

    def export_and_wipe(self) -> None:
        """Both lost regions are back. With what they hold, every acknowledged message is accounted for."""
        first, export, send_again, wipe = PAGE["A lost region returns"]
        machines = [first, "OLD=q2.example.org NODE=node-paris\n"]
        for names in machines:
            wait_for(
                lambda names=names: self.site.attempt(names + export)[0] == 0,
                WAIT_S,
                "the node is back",
                poll_s=ASK_AGAIN_S,
            )
        assert [ledger.drain(self.sqs) for ledger in self.ledgers] == [set(), set()]
        *unsent, summary = self.site.attempt(f"{send_again.strip()} 2>&1")[1].splitlines()
        assert summary.endswith(f"not sent: {len(unsent)}")
        assert [line for line in unsent if " orders-test " not in line] == []
        for ledger in self.ledgers:
            again = ledger.drain(self.sqs)
            assert ledger.owed() - self.found[ledger.name] - again == set()
            assert again & ledger.owed(self.complete_ms[ledger.name]) == set()
            ledger.deleted |= dict.fromkeys(ledger.sent, 0)
        for names in machines:
            self.site.run(names + wipe)

    def check_shadows(self, regions: str) -> None:
        """The new regions serve everything without the survivor."""
        self.site.wait_until_complete(regions)
        assert self.site.replica_sets() == {frozenset(regions.split())}
        self.site.machines[2].power_off()
        self.sqs = self.site.client(self.site.machines[3 if "dublin" in regions else 0])
        for ledger in self.ledgers:
            ledger.check(ledger.drain(self.sqs))
        assert self.for_more(lambda name: [one["Body"] for one in drain(self.sqs, name)]) == [[n] for n in self.more]


def test_every_section_with_commands_has_a_test() -> None:
    source = Path(__file__).read_text()
    assert [heading for heading in PAGE if f'PAGE["{heading}"]' not in source] == ["Before you start"]


@pytest.mark.long
def test_one_region_is_lost(site: Site) -> None:
    name_machine, move_replicas = PAGE["One region is lost"]
    shop = Shop(site)
    with shop.load():
        wait_for_more(shop.ledgers, 20)
        site.machines[0].power_off()
        wait_for_more(shop.ledgers, 10)
    site.run("until etcdctl endpoint health; do sleep 1; done")
    before = membership(site)
    site.run(PLAN)
    assert "no queue needs it" in site.run("shadowq recover --without node-frankfurt --yes", 1)
    assert "node-paris: not lost" in site.run(RECOVER, 1)
    assert membership(site) == before
    site.run(name_machine + ADD_MACHINES + move_replicas)
    shop.belongings.check(shop.sqs)
    shop.check_shadows("dublin paris london")


@pytest.mark.long
def test_queues_with_fewer_shadows_lose_their_quorum_with_one_region(site: Site) -> None:
    shop = Shop(site)
    for shadows in "01":
        far = site.client(site.machines[0])
        far.send_message(QueueUrl=create(far, f"orders-{shadows}", ShadowFactor=shadows), MessageBody="before")
    shop.work()
    site.machines[0].power_off()
    assert wait_for_plan(site) == "--without node-frankfurt --yes"
    rows = site.json("recover --without node-frankfurt --yes")["recovered"]
    assert {row["name"]: row["source"] for row in rows} == {"orders-0": "nothing", "orders-1": "survivor"}
    assert [len(drain(shop.sqs, row["name"])) for row in rows] == [0, 1]
    shop.check_nothing_is_lost()


def membership(site: Site) -> list[object]:
    return [site.replica_sets(), *map(site.records, ("nodes/", "recovery/", "cuts/"))]


@pytest.mark.long
def test_a_region_that_is_only_cut_off_is_not_recovered(site: Site) -> None:
    """With another secret, london has no link to the others, though the operator reaches all."""
    shop, london = Shop(site), site.machines[2]
    shop.work()
    before, restart = membership(site), "ssh root@$GOOD systemctl restart shadowq-{node,manager}"
    site.run("""setting $GOOD manager.toml 'etcd = "q3.example.org:2379"'""")
    site.run(f"openssl rand -hex 32 > other; ./on.sh $GOOD 'cat > /etc/shadowq/secret' < other; {restart}")
    alone = " --manager $GOOD:9424 --tls-ca ca.crt --tls-cert me.crt --tls-key me.key --secret-file me.token"
    wait_for(lambda: "holds its lease" in site.attempt(PLAN.strip() + alone)[1], WAIT_S, "london has a plan")
    assert "node-frankfurt, node-paris: not lost" in site.run(RECOVER, 1)
    for reason in ("holds its lease", "etcd has no quorum"):
        refusal = site.run(RECOVER.strip() + alone, 1).splitlines()[-1]
        assert "nothing is changed" in refusal
        assert reason in refusal
        london.signal(signal.SIGSTOP, "etcd")
    london.signal(signal.SIGCONT, "etcd")
    site.run(f"./on.sh $GOOD 'cat > /etc/shadowq/secret' < secret; {restart}")
    site.wait_until_complete()
    assert membership(site) == before
    for ledger in shop.ledgers:
        ledger.check(ledger.drain(shop.sqs))


@pytest.mark.slow
def test_two_regions_are_lost(site: Site) -> None:
    (delete_queue,) = PAGE["Delete a queue without a quorum"]
    shop = Shop(site)
    shop.sqs.send_message(QueueUrl=create(shop.sqs, "orders-test"), MessageBody="not wanted")
    create(shop.sqs, "orders-unused")
    queues = site.records("queues/")
    shop.lose_two_regions()
    site.run(BACK_UP_SURVIVOR, ATTENTION)
    site.run(RENEW_ETCD + delete_queue)
    assert "node-paris: unreachable" in site.run("shadowq recover --without node-frankfurt --yes", 1)
    site.run(RECOVER)
    site.run(RECOVER)
    assert site.records("queues/") == {key: one for key, one in queues.items() if not key.endswith("/orders-test")}
    shop.sqs.send_message(QueueUrl=url_of(shop.sqs, "orders-unused"), MessageBody="first")
    shop.check_stated_loss()

    site.run("shadowq restore survivor-backup --key-file backup.key --suffix=-b --queue orders --queue orders.fifo", 3)
    for ledger, name in zip(shop.ledgers, ("orders-b", "orders-b.fifo"), strict=True):
        ledger.check(ledger.drain(shop.sqs, name), shop.complete_ms[ledger.name])

    site.run(NAME_NEW_MACHINES + ADD_MACHINES + "ssh root@$GOOD systemctl restart shadowq-etcd")
    for machine in site.machines[:2]:
        machine.boot()
    shop.export_and_wipe()
    shop.work()
    shop.check_shadows("dublin milan london")


@pytest.mark.long
def test_an_interrupted_recovery_and_the_return_of_the_old_majority(site: Site) -> None:
    shop = Shop(site, shards=3, more_queues=100)
    frankfurt, paris, london = site.machines[:3]
    shop.lose_two_regions(silently=True)
    site.run(f"{RENEW_ETCD}{RECOVER.strip()} > interrupted 2>&1 &")
    wait_for(lambda: "a recovery has begun" in london.log("manager"), WAIT_S)
    london.signal(signal.SIGKILL, "manager")
    assert "erun the command" in site.run("wait $! || cat interrupted")
    wait_for(lambda: "is not finished" in site.attempt(PLAN)[1], WAIT_S, "the manager is back")
    assert "nothing is lost" not in site.run(PLAN, ATTENTION)
    site.run(f"{RECOVER.strip()} > interrupted 2>&1 &")
    wait_for(lambda: london.log("manager").count("a recovery has begun") > 1, WAIT_S)
    assert set(shop.complete_ms) <= set(site.run(f"kill $! || true\n{RECOVER}").split())
    shop.check_stated_loss()

    london.signal(signal.SIGSTOP, "etcd")  # or the old managers would find the recovered etcd
    for machine in (frankfurt, paris):
        machine.boot()
    site.run("until GOOD=q1.example.org etcdctl endpoint health; do sleep 1; done")
    for machine in (frankfurt, paris):
        wait_for(lambda machine=machine: "etcd lacks the recovery" in machine.log("manager"), WAIT_S)
    old = site.client(frankfurt, attempts=1)
    with pytest.raises(ClientError, match="ServiceUnavailable"):
        shop.ledgers[0].send(old)
    with pytest.raises(ClientError, match="ServiceUnavailable"):
        old.delete_queue(QueueUrl=url_of(old, "orders"))
    assert "refused" in site.run("shadowq recover --without node-london --yes", 1)
    london.signal(signal.SIGCONT, "etcd")
    shop.export_and_wipe()
    shop.work()
    site.run(ADD_MACHINES)
    shop.check_shadows("frankfurt paris london")


def wait_until_ready(site: Site, *machines: Machine) -> None:
    for machine in machines:
        ask = f"curl -fs --cacert ca.crt --cert me.crt --key me.key https://{machine.address}:9424/readyz"
        site.run(f"until {ask}; do sleep 1; done")


@pytest.mark.long
@pytest.mark.parametrize("kept", ["old", "rebuilt"])
def test_the_lost_regions_return_before_the_recovery(site: Site, kept: str) -> None:
    choose, drop = PAGE["Two etcd clusters"]
    (replace,) = PAGE["Some members are left"]
    shop, (frankfurt, paris, london) = Shop(site), site.machines[:3]
    site.run("shadowq keys create leaked --full-access --json > leaked.json")
    leaked = json.loads((site.desk / "leaked.json").read_text())["AccessKeyId"]
    for machine in (frankfurt, paris, london):  # or a slow member could send a manager to the other side
        site.run(f"""setting {machine.address} manager.toml 'etcd = "{machine.address}:2379"'""")
    shop.work()
    for machine in (frankfurt, paris):
        machine.power_off()
    wait_for(lambda: "Fence the lost machines first" in site.attempt(PLAN)[1], WAIT_S, "a plan that warns")
    site.run(RENEW_ETCD)
    site.run("ssh root@$GOOD systemctl restart shadowq-manager; until shadowq keys list; do sleep 1; done")
    wait_for(lambda: len(site.records("managers/")) == 1, WAIT_S, "the copied leases end")
    site.run(f"shadowq keys revoke {leaked}")

    london.signal(signal.SIGSTOP, "etcd")  # until the old side has both its managers
    for machine in (frankfurt, paris):
        machine.boot()
    wait_until_ready(site, frankfurt, paris)
    london.signal(signal.SIGCONT, "etcd")
    wait_for(lambda: "uses another etcd cluster" in london.log("manager"), WAIT_S, "london is isolated")
    wait_for(lambda: "it was revoked in" in frankfurt.log("manager") + paris.log("manager"), WAIT_S)
    assert site.json("doctor", ATTENTION)["findings"][0]["kind"] == "etcd-split"
    with pytest.raises(ClientError, match="ServiceUnavailable"):
        site.client(london, attempts=1).get_queue_url(QueueName="orders")
    shop.sqs = site.client(frankfurt)
    shop.work()

    if kept == "old":
        site.run(choose + drop + replace.replace("q1.", "q3."))
    else:
        site.run("DROP=(q1.example.org q2.example.org)\n" + drop + replace + replace.replace("q1.", "q2."))
    site.wait_until_complete()
    for machine in (frankfurt, paris, london):
        with pytest.raises(ClientError, match="InvalidClientTokenId"):
            site.client(machine, "leaked.json").get_queue_url(QueueName="orders")
    shop.sqs = site.client(london)
    shop.check_nothing_is_lost()
    said = site.attempt("shadowq doctor")[1].splitlines()
    assert [line for line in said if "etcd" in line and not line.startswith("warning: etcd 3.")] == []


@pytest.mark.long
def test_the_survivor_has_lost_its_etcd_too(site: Site) -> None:
    stop, _, start, plan, _, _ = PAGE["No member is left"]
    shop = Shop(site)
    shop.lose_two_regions()
    site.machines[2].lose_etcd()
    site.run(f"HOSTS=($GOOD)\n{stop}{start}")
    wait_for_plan(site, plan)
    site.run(f"{RECOVER.strip()} --secret-file secret")
    shop.check_stated_loss()
    for machine in site.machines[:2]:
        machine.boot()
    shop.export_and_wipe()


@pytest.mark.long
def test_a_thousand_queues_with_shards_on_postgresql(site: Site, postgres: PostgresServer) -> None:
    """With ``-s``, it prints how long the recovery takes."""
    for machine in (site.machines[0], site.machines[2]):
        machine.node_options = options_for(postgres.location(postgres.new_database()))
    shop = Shop(site, shards=3, more_queues=1000)
    shop.lose_two_regions()
    site.run(RENEW_ETCD)
    began_s = time.monotonic()
    site.run(RECOVER)
    ended_s = time.monotonic()
    shop.for_more(
        lambda name: shop.sqs.receive_message(QueueUrl=url_of(shop.sqs, name), VisibilityTimeout=0)["Messages"]
    )
    print(f"RECOVERY: ended after {ended_s - began_s:.1f} s; all had served after {time.monotonic() - began_s:.1f} s")
    shop.check_stated_loss()
    for machine in site.machines[:2]:
        machine.boot()
    shop.export_and_wipe()
    shop.work()
    site.run(NAME_NEW_MACHINES + ADD_MACHINES)
    shop.check_shadows("dublin milan london")


@pytest.mark.long
def test_members_of_etcd_are_lost(site: Site) -> None:
    (replace,) = PAGE["Some members are left"]
    shop = Shop(site)
    for lost, commands in ((1, replace), (2, RENEW_ETCD + replace + replace.replace("q1.", "q2."))):
        for machine in site.machines[:lost]:
            machine.lose_etcd()
        shop.work()
        site.run(commands)
        site.wait_until_complete()
        shop.check_nothing_is_lost()


@pytest.mark.long
@pytest.mark.parametrize("sources", ["manager snapshot", "snapshot backup", "backup manager"])
def test_etcd_is_lost(site: Site, sources: str) -> None:
    """Twice, since the second etcd lacks the first recovery. ``sources``: where the access keys come from."""
    (save,) = PAGE["etcd is lost"]
    stop, restore, start, plan, recover, restore_keys = PAGE["No member is left"]
    shop = Shop(site)
    site.run(save + BACK_UP)
    for earlier, source in enumerate(sources.split()):
        shop.ledgers.append(Ledger(f"orders-{source}"))
        create(shop.sqs, f"orders-{source}")
        unused = create(shop.sqs, f"orders-{source}-unused")
        site.run("shadowq keys create late --full-access --json > late.json")
        shop.work()
        for machine in site.machines[:3]:
            machine.lose_etcd()
        shop.work()
        for machine in site.machines[: 2 if source == "manager" or (source == "snapshot" and not earlier) else 3]:
            machine.signal(signal.SIGKILL, "manager")
        site.run(stop + restore * (source == "snapshot") + start)
        for status in [ATTENTION] * earlier + [0]:
            assert "--without" not in wait_for_plan(site, plan)
            site.run(recover, status)
            if status == ATTENTION and source == "manager":
                assert site.records("keys/") == {}, "clients could create the queues that are still missing"
        if source == "backup":
            site.run(restore_keys)
        site.wait_until_complete()
        if source == "manager":
            site.client(site.machines[0], "late.json").send_message(QueueUrl=unused, MessageBody="first")
        shop.check_nothing_is_lost()


@pytest.mark.long
def test_everything_is_lost(site: Site) -> None:
    (restore,) = PAGE["Everything is lost"]
    shop = Shop(site)
    shop.work()
    site.run(BACK_UP)
    for machine in site.machines[:3]:
        machine.power_off()
    assert len(restore.splitlines()) == 4
    site.run(f"{restore}GOOD=q6.example.org")
    site.wait_until_complete()
    shop.sqs = site.client(site.machines[5])
    shop.check_nothing_is_lost()
    site.run("./backups.sh create; ./backups.sh etcd-snapshot | grep -ca queues/orders")

"""Queues that ShadowQ makes follow their sources' protection, and no setting takes a message out of its regions."""

import json

import pytest
from msgspec.structs import replace

from distribution_manager.access.access_control import AccessControl, AccessDeniedError
from distribution_manager.access.policy import ACTIONS
from distribution_manager.access.principals import Principal
from distribution_manager.core.etcd.records import Grant
from distribution_manager.core.queue_config.keeper_queues import keeper_name
from distribution_manager.service.errors import InvalidAttributeError
from distribution_manager.service.keepers import create_keeper, sweep_keepers
from distribution_manager.service.protected_queues import NEW_QUEUE_MS
from distribution_manager.service.retry_headers import NO_INVOCATION
from distribution_manager.service.task_checks import TaskChecks
from distribution_manager.service.topic_service import TopicService
from shadowq.protocol.commands import Content
from shadowq.protocol.dead_letter_queues import dead_letter_queue_name
from shadowq.protocol.message_rules import pack_attributes
from shadowq.protocol.versions import NEWEST, OLDEST_PEER
from shadowq.v1 import DECLARATIONS
from tests.unit.distribution_manager.memory_manager import ACCOUNT_ID, ARN_REGION, start_memory_manager

ADMIN = Principal("", "", "", ACCOUNT_ID, (), is_administrator=True)
ASKER = ADMIN, {}
ABC, AB = {"AllowedRegions": "a,b,c"}, {"AllowedRegions": "a,b", "ShadowFactor": "1"}
ANYWHERE = {"AllowedRegions": ""}


def arn(name):
    return f"arn:aws:sqs:{ARN_REGION}:{ACCOUNT_ID}:{name}"


def redrive(name, receives=1):
    return {"RedrivePolicy": json.dumps({"deadLetterTargetArn": arn(name), "maxReceiveCount": receives})}


def key(user, actions=("*",), queues=("*",)):
    return Principal(user, "1", user, ACCOUNT_ID, [Grant(actions, queues)])


INTERN = key("intern")


def deny(action="sqs:*", source="q", **more):
    statement = {"Effect": "Deny", "Principal": {"AWS": INTERN.arn}, "Action": action, "Resource": arn(source), **more}
    return {"Policy": json.dumps({"Version": "2012-10-17", "Statement": [statement]})}


class Cluster:
    def __init__(self, manager):
        self.manager, self.queues, self.find = manager, manager.queues, manager.find

    async def create(self, name, attributes=(), tags=(), by=ADMIN):
        fifo = {"FifoQueue": "true"} if name.endswith(".fifo") else {}
        return await self.queues.create_queue(name, fifo | dict(attributes), dict(tags), (by, {}))

    async def pair(self, attributes=(), name="q", dead=""):
        await self.create(dead := dead or dead_letter_queue_name(name))
        await self.create(name, redrive(dead) | dict(attributes))

    async def change(self, name, attributes=(), tags=(), by=ADMIN):
        await self.queues.change_queue(self.find(name), by, dict(attributes), dict(tags))

    async def store(self, name, attributes):
        """Writes only this record, as an older release does, or a manager that dies next."""
        await self.queues.edit_record(self.find(name), lambda one: replace(one, attributes=one.attributes | attributes))

    async def delete(self, name):
        await self.queues.delete_queue(self.find(name), key("owner"))

    def get(self, name, attribute="AllowedRegions"):
        return self.find(name).attributes.get(attribute)

    def denied(self, name, principal=INTERN):
        found = set()
        for action in ACTIONS:
            try:
                self.queues.access.check(principal, action, name, self.find(name), {})
            except AccessDeniedError:
                found.add(action)
        return found

    def leaks(self):
        return [(a.name, b.name) for one in self.queues.list_queues() for a, b in self.queues.leaks_of(one)]


@pytest.fixture
async def cluster():
    manager = await start_memory_manager(AccessControl(ARN_REGION, ACCOUNT_ID))
    manager.core.env.version, manager.is_unavailable = NEWEST, lambda _: False
    yield Cluster(manager)
    await manager.coordination.close()


# --- followers -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", [OLDEST_PEER, NEWEST])
@pytest.mark.parametrize("name", ["q", "q.fifo", "q" * 80])
async def test_a_deny_binds_the_dead_letter_queue_with_the_first_write(cluster, name, version):
    cluster.manager.core.env.version = version
    await cluster.pair(name=name)
    dead = dead_letter_queue_name(name)
    assert not cluster.denied(dead)
    await cluster.store(name, deny(source=name))
    assert (cluster.denied(dead), cluster.denied(dead, key("other"))) == (ACTIONS, set())
    assert cluster.queues.deciding_records(dead) == [cluster.find(dead), cluster.find(name)]
    await sweep_keepers(cluster.queues)
    assert bool(cluster.find(dead).sources) == (version == NEWEST)
    await cluster.change(name, {"Policy": ""})
    assert not cluster.denied(dead)


async def test_only_an_automatic_dead_letter_queue_inherits_and_never_an_allow(cluster):
    await cluster.pair(deny(), dead="failed")
    assert not cluster.denied("failed")
    await cluster.change("q", {"Declarations": "abc"})
    assert cluster.denied("failed") == ACTIONS
    await cluster.change("q", deny(Effect="Allow"))
    assert cluster.denied("failed", key("intern", queues=())) == ACTIONS


@pytest.mark.parametrize("end", ["delete", "unlink"])
async def test_protection_outlasts_the_source_and_its_namesake(cluster, end):
    await cluster.pair(ABC)
    await cluster.change("q", tags={"class": "secret"})
    await cluster.store("q", deny(Condition={"StringEquals": {"aws:ResourceTag/class": "secret"}}))
    await (cluster.delete("q") if end == "delete" else cluster.change("q", {"RedrivePolicy": ""}))
    assert cluster.denied("q-dead") == ACTIONS
    if end == "unlink":
        await cluster.delete("q")
    await cluster.create("q", redrive("q-dead") | ABC)
    await cluster.change("q", ANYWHERE)
    await sweep_keepers(cluster.queues)
    assert (cluster.denied("q-dead"), cluster.get("q-dead")) == (ACTIONS, "a,b,c")
    with pytest.raises(InvalidAttributeError, match="empty ProtectLike"):
        await cluster.change("q-dead", ANYWHERE)
    await cluster.change("q-dead", {"ProtectLike": ""} | ANYWHERE)
    assert (cluster.denied("q-dead"), cluster.get("q-dead")) == (set(), None)


async def test_sources_that_come_and_go_do_not_let_a_shared_queue_s_record_grow(cluster):
    await cluster.create("dead")
    for name in "abcde":
        await cluster.create(name, {"HistorySeconds": "60"} | redrive("dead"))
        await cluster.store(name, {DECLARATIONS: "{}"})
        await cluster.delete(name)
    await sweep_keepers(cluster.queues)
    assert (len(cluster.find("dead").sources), cluster.get("dead", "HistorySeconds")) == (2, "60")


async def test_beside_the_last_release_no_source_takes_its_deny_away(cluster):
    cluster.manager.core.env.version = OLDEST_PEER
    await cluster.pair(deny())
    for call in (
        cluster.delete("q"),
        cluster.change("q", {"RedrivePolicy": ""}),
        cluster.create("results", {"ProtectLike": "q"}),
    ):
        with pytest.raises(InvalidAttributeError, match="shadowq upgrade --finish"):
            await call
    for name in ("q-dead", "q"):
        await cluster.delete(name)


async def test_regions_history_and_encryption_follow(cluster):
    await cluster.pair()
    await cluster.pair(name="other")
    await cluster.change("q-dead", {"PreferredPrimaryRegion": "d"})
    await cluster.change("q", AB | {"HistorySeconds": "0", "KmsMasterKeyId": "k"})
    encrypted, dead = {"SqsManagedSseEnabled": "true"}, cluster.find("q-dead")
    assert (dead.attributes, dead.shadow_factor) == ({"AllowedRegions": "a,b", "HistorySeconds": "0"} | encrypted, 1)
    assert (await cluster.queues.summarize(dead, dead.home)).settings_version == dead.version
    await cluster.change("q", {"AllowedRegions": "c,d", "HistorySeconds": "60"})
    assert (cluster.get("q-dead"), cluster.get("q-dead", "HistorySeconds")) == ("c,d", "60")
    await cluster.change("q", ANYWHERE | {"HistorySeconds": ""})
    assert (cluster.find("q-dead").attributes, cluster.find("other-dead").version) == (encrypted, 1)


async def test_a_follower_s_own_value_may_only_be_stricter(cluster):
    await cluster.pair(ABC | {"HistorySeconds": "60"})
    for change in ANYWHERE, {"AllowedRegions": "b,c,d"}, {"HistorySeconds": ""}, {"HistorySeconds": "61"}:
        with pytest.raises(InvalidAttributeError, match="set it on q"):
            await cluster.change("q-dead", change)
    await cluster.change("q-dead", AB | {"HistorySeconds": "30"})
    with pytest.raises(InvalidAttributeError, match="q-dead could store messages of q in a,"):
        await cluster.change("q", {"AllowedRegions": "b,c,d"})  # One region would be left for two replicas.
    await cluster.change("q", ANYWHERE | {"HistorySeconds": "600"})
    assert (cluster.get("q-dead"), cluster.get("q-dead", "HistorySeconds")) == ("a,b", "30")


async def test_a_sweep_repairs_what_an_older_release_or_a_failure_has_left(cluster):
    await cluster.pair()
    await cluster.create("q-dead-dead")
    await cluster.change("q-dead", redrive("q-dead-dead"))
    await cluster.store("q", ABC | {"HistorySeconds": "0"})
    await sweep_keepers(cluster.queues)
    for name in ("q-dead", "q-dead-dead"):
        assert (cluster.get(name), cluster.get(name, "HistorySeconds")) == ("a,b,c", "0")
    await sweep_keepers(cluster.queues)  # It copies what the first one has given to q-dead.
    settled = cluster.queues.list_queues()
    await cluster.change("q", {"VisibilityTimeout": "5"})
    await sweep_keepers(cluster.queues)
    assert cluster.queues.list_queues()[1:] == settled[1:]


async def test_a_follower_without_a_quorum_holds_up_no_change(cluster):
    await cluster.pair()
    cluster.manager.is_unavailable = lambda shard: shard == cluster.find("q-dead").home
    await cluster.change("q", deny() | {"HistorySeconds": "0"})
    assert (cluster.denied("q-dead"), cluster.get("q-dead", "HistorySeconds")) == (ACTIONS, None)
    await sweep_keepers(cluster.queues)
    assert cluster.get("q-dead", "HistorySeconds") == "0"


async def test_a_manager_with_an_outdated_source_takes_nothing_back(cluster):
    await cluster.pair()
    outdated = cluster.find("q")
    await cluster.change("q", ABC | deny())
    cluster.manager.remember(outdated)
    await sweep_keepers(cluster.queues)
    assert (cluster.get("q-dead"), cluster.denied("q-dead")) == ("a,b,c", ACTIONS)


async def test_a_follower_that_is_created_again_starts_protected(cluster):
    await cluster.pair(AB | deny() | {"HistorySeconds": "0"})
    await cluster.delete("q-dead")
    dead = await cluster.create("q-dead")
    assert (dead.attributes, dead.version) == ({"AllowedRegions": "a,b", "HistorySeconds": "0"}, 1)
    assert set(cluster.manager.directory.shards[dead.home][0].nodes) == {"a", "b"}
    assert cluster.denied("q-dead") == ACTIONS
    await cluster.change("q-dead", {"AllowedRegions": "a", "ShadowFactor": "0"})
    assert await cluster.create("q-dead") == cluster.find("q-dead")


async def test_a_shared_queue_follows_all_its_sources_and_denies_only_reading(cluster):
    await cluster.create("q", ABC | deny() | {"ShadowFactor": "1"})
    await cluster.create("r", {"AllowedRegions": "b,c,d", "HistorySeconds": "0"})
    await cluster.create("results")
    await cluster.create("replies", {"ProtectLike": "results"})
    for name in "qr":
        await cluster.change("results", {"ProtectLike": name})
    await cluster.delete("q")
    await cluster.create("later", {"ProtectLike": "results"})
    assert cluster.get("results", "ProtectLike") == "q,r"
    for name in ("results", "replies", "later"):
        assert (cluster.get(name), cluster.get(name, "HistorySeconds")) == ("b,c", "0")
        assert cluster.denied(name) == {"GetQueueAttributes", "ReceiveMessage", "SetQueueAttributes"}
    with pytest.raises(InvalidAttributeError, match="could store messages of r"):
        await cluster.change("r", {"AllowedRegions": "a,d", "ShadowFactor": "1"})


async def test_a_keeper_without_its_own_policy_has_its_source_s_deny(cluster):
    source = await cluster.create("q", deny())
    await create_keeper(cluster.queues, source)
    await cluster.change(keeper := keeper_name(source), {"Policy": ""})
    await cluster.delete("q")
    assert (cluster.denied(keeper), cluster.denied(keeper, key("other"))) == (ACTIONS, set())


async def test_following_gives_nobody_power_over_another_queue(cluster):
    for name in ("victim", "q-dead"):
        await cluster.create(name)
    await cluster.create("short", {"HistorySeconds": "0"})
    sender, setter = key("s", ("SendMessage",)), key("w", ("SendMessage", "*QueueAttributes", "CreateQueue"))
    await cluster.create("new-dead", by=setter)
    await cluster.create("new", redrive("new-dead") | {"HistorySeconds": "0"}, by=setter)
    cluster.manager.now_ms += 2 * NEW_QUEUE_MS
    await cluster.change("victim", {"ProtectLike": "future"}, by=setter)
    for call, lacking in (
        (cluster.create("mine", redrive("victim") | {"Declarations": "abc"}, by=sender), "setqueueattributes"),
        (cluster.create("q", redrive("q-dead") | deny(), by=sender), "setqueueattributes"),
        (cluster.create("spy", {"ProtectLike": "victim"}, by=sender), "getqueueattributes"),
        (cluster.change("victim", {"ProtectLike": ""}, by=key("v", queues=("victim",))), "setqueueattributes"),
        (cluster.create("q", redrive("q-dead") | {"HistorySeconds": "0"}, by=setter), "ShortenHistory"),
        (cluster.create("future", {"HistorySeconds": "0"}, by=setter), "ShortenHistory"),
        (cluster.change("victim", {"ProtectLike": "short"}, by=setter), "ShortenHistory"),
    ):
        with pytest.raises(AccessDeniedError, match=lacking):
            await call
    await cluster.create("q", redrive("q-dead"), by=sender)


async def test_a_key_that_may_delete_queues_shortens_no_history_through_a_link(cluster):
    worker = key("w", ("*",))
    await cluster.create("short", {"HistorySeconds": "0"})
    for name in ("audit", "job-dead"):
        await cluster.create(name)
    await cluster.create("pay-dead", {"HistorySeconds": str(365 * 86_400)})
    await cluster.create("pay", redrive("pay-dead"))
    cluster.manager.now_ms += 2 * NEW_QUEUE_MS
    for call in (
        cluster.change("audit", {"ProtectLike": "short"}, by=worker),
        cluster.create("mine", redrive("audit") | {"Declarations": "abc", "HistorySeconds": "0"}, by=worker),
        cluster.change("pay", {"HistorySeconds": str(15 * 86_400)}, by=worker),
    ):
        with pytest.raises(AccessDeniedError, match="ShortenHistory"):
            await call
    await cluster.create("job", redrive("job-dead") | {"HistorySeconds": "0"}, by=worker)
    assert cluster.get("job-dead", "HistorySeconds") == "0"


async def test_a_worker_that_may_not_send_still_sets_its_attempts(cluster):
    await cluster.pair(deny("sqs:SendMessage"))
    await cluster.change("q", redrive("q-dead", 5), by=INTERN)
    with pytest.raises(AccessDeniedError, match="inherits from queue q"):
        await cluster.create("other", redrive("q-dead"), by=INTERN)


# --- regions -------------------------------------------------------------------------------------------------------

SCHEDULE = {"cron": "@daily", "body": "{}", "attributes": {"shadowq.reply-to": "t"}}
LINKS = ["RedrivePolicy", "CopyTo", "subscription", "fallback", "later fallback"]
LEAK = r"t could store messages of (topic:)?s in .*Keep the AllowedRegions of t within .*add t to the AllowedExports"


class Link:
    """It leads from a source to the queue t. Its ends are changed by tags, as Terraform does."""

    def __init__(self, cluster, kind):
        self.cluster, self.kind, self.topics = cluster, kind, TopicService(cluster.queues)
        self.source = "s" if kind in LINKS[:2] else "topic:s"

    async def create(self, regions):
        tags = {"shadowq:allowed-regions": regions} if regions else {}
        await self.cluster.queues.create_checked(self.source, {}, tags, ASKER, NO_INVOCATION)

    async def tag(self, name, value):
        await self.cluster.change(self.source, tags={f"shadowq:allowed-{name}": value})

    async def make(self):
        topic = self.cluster.find(self.source)
        if self.source == "s":
            await self.cluster.change("s", redrive("t") if self.kind == "RedrivePolicy" else {"CopyTo": "t"})
        elif self.kind == "subscription":
            await self.topics.subscribe(topic, "t", arn("t"), {}, ASKER)
        elif self.kind == "fallback":
            await self.topics.subscribe(topic, "absent", arn("absent"), {"fallback": "t"}, ASKER)
        else:
            made = await self.topics.subscribe(topic, "absent", arn("absent"), {}, ASKER)
            await self.topics.change_subscription(topic, made.id, {"fallback": "t"}, ASKER)


@pytest.mark.parametrize("kind", LINKS)
async def test_a_link_leaves_the_regions_only_with_consent(cluster, kind):
    await (link := Link(cluster, kind)).create("a b c")
    await cluster.create("t")
    with pytest.raises(InvalidAttributeError, match=LEAK):
        await link.make()
    await link.tag("exports", "other t*")
    await link.make()
    with pytest.raises(InvalidAttributeError, match=LEAK):
        await link.tag("exports", None)
    await cluster.change("t", AB)
    await link.tag("exports", None)


@pytest.mark.parametrize("kind", LINKS)
async def test_no_later_change_of_either_end_leaves_the_regions(cluster, kind):
    await (link := Link(cluster, kind)).create("")
    await cluster.create("t")
    await link.make()
    with pytest.raises(InvalidAttributeError, match=LEAK):
        await link.tag("regions", "a b c")
    await cluster.change("t", tags={"shadowq:allowed-regions": "a b c"})
    await link.tag("regions", "a b c")
    for call in (
        cluster.change("t", {"AllowedRegions": "a,b,c,d"}),
        cluster.change("t", tags={"shadowq:allowed-regions": None}),
        link.tag("regions", "b c d"),
    ):
        with pytest.raises(InvalidAttributeError, match=LEAK):
            await call
    await cluster.delete("t")
    with pytest.raises(InvalidAttributeError, match=LEAK):
        await cluster.create("t")
    await cluster.create("t", ABC)
    await link.tag("regions", None)
    await cluster.change("t", ANYWHERE)


async def test_a_new_queue_and_a_follower_s_own_links_are_checked(cluster):
    await cluster.create("t")
    await cluster.pair()
    await cluster.change("q-dead", {"CopyTo": "t"})
    for call in cluster.create("s", ABC | redrive("t")), cluster.change("q", ABC):
        with pytest.raises(InvalidAttributeError, match=r"t could store messages of (s|q-dead) "):
            await call
    assert (cluster.get("q"), cluster.get("q-dead")) == (None, None)


async def test_a_schedule_s_reply_queue_stays_in_the_regions(cluster):
    every = {"AllowedRegions": "a,b,c,d"}
    await cluster.create("t")
    with pytest.raises(InvalidAttributeError, match=LEAK):
        await cluster.create("s", every | {"Schedule.daily": json.dumps(SCHEDULE)})


async def test_a_consent_by_name_frees_a_follower_s_regions(cluster):
    await cluster.pair(ABC | deny() | {"AllowedExports": "*"})
    assert cluster.get("q-dead") == "a,b,c"
    await cluster.change("q", {"AllowedExports": "q-dead"})
    await cluster.change("q-dead", {"AllowedRegions": "b,c,d"})
    await sweep_keepers(cluster.queues)
    assert (cluster.get("q-dead"), cluster.denied("q-dead")) == ("b,c,d", ACTIONS)


async def test_a_stored_leak_is_reported_and_may_only_shrink(cluster):
    await cluster.pair(name="s", dead="t")
    await cluster.store("s", {"AllowedRegions": "a,b"})
    assert cluster.leaks() == [("s", "t")]
    await cluster.change("s", redrive("t", 9))
    await cluster.change("t", ABC)
    with pytest.raises(InvalidAttributeError, match=LEAK):
        await cluster.change("t", {"AllowedRegions": "a,b,d"})
    await cluster.change("t", AB)
    assert cluster.leaks() == []


async def test_a_task_s_reply_queue_stays_in_the_regions(cluster):
    source = await cluster.create("s", ABC)
    await cluster.create("t")
    task = Content("x", pack_attributes([("shadowq.reply-to", "String", "t")]))
    await TaskChecks(cluster.queues).messages(source, [task], errors := [None], ASKER)
    assert "AllowedExports" in str(errors[0])
    await cluster.change("t", ABC)
    await TaskChecks(cluster.queues).messages(source, [task], errors := [None], ASKER)
    assert errors == [None]


@pytest.mark.parametrize("change", [{"AllowedExports": "a*b"}, {"ProtectLike": "a*"}, {"ProtectLike": "q," * 5_000}])
async def test_a_list_of_queues_is_validated(cluster, change):
    with pytest.raises(InvalidAttributeError, match=r"not a queue's name|longer than"):
        await cluster.create("q", change)

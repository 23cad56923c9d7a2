"""``shadowq keys create|list|rotate|change|revoke``: the clients' access keys. The managers keep them in etcd.

Invariant: a secret is printed only once, by ``create`` or ``rotate``.
"""

import argparse
import secrets
import string
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import batched
from typing import Any

from shadowq.admin import routes
from shadowq.admin.access import OVERLAP_SECONDS_MAX, GrantRow, KeyChange, KeyRow, NewKey, Successor
from shadowq.client.admin import CALLS_AT_ONCE_MAX, ClusterError
from shadowq.protocol.errors import ConfigError
from shadowq.text.terminal import FAILED, fail, notify
from shadowq_tools.cli.arguments import add_group, duration_s, is_age, print_result, time_ms
from shadowq_tools.cli.cluster_selection import add_cluster_command, admin_client

ID_PREFIX = "SQKA"
ID_CHARACTERS = 16
SECRET_BYTES = 30
"""40 characters, as AWS's secrets have."""


def add_commands(commands: Any) -> None:
    actions = add_group(commands, "keys", "Manage clients' access keys.")

    create = add_cluster_command(actions, "create", run_create, "create an access key; its secret is shown only once")
    create.add_argument("user", metavar="USER", help="the key's user: the last part of arn:aws:iam::ACCOUNT:user/USER")
    _add_grants(create)
    _add_expiry(create, "never")
    create.add_argument("--account", default="", metavar="X", help="12-digit account id (default: the managers' own)")
    for option, limit in (
        ("--requests-per-second", "rate limit"),
        ("--bytes-per-second", "quota for sent messages"),
        ("--connections-max", "connection limit"),
    ):
        text = f"{limit} per manager (default: the manager's)"
        create.add_argument(option, type=int, default=0, metavar="N", help=text)

    add_cluster_command(actions, "list", run_list, "show access keys, without their secrets")

    text = "create a new key with the same rights, and let the old one expire after an overlap"
    rotate = add_cluster_command(actions, "rotate", run_rotate, text)
    rotate.add_argument("id", metavar="ID", help="the old key's id")
    text = "for how long both keys work, such as 15m or 7d"
    rotate.add_argument("--overlap", type=_overlap_s, required=True, metavar="DURATION", help=text)
    _add_expiry(rotate, "the old key's lifetime")

    change = add_cluster_command(actions, "change", run_change, "replace all of a key's grants, or set its expiry")
    change.add_argument("id", metavar="ID", help="the access key id")
    _add_grants(change)
    _add_expiry(change, "unchanged")

    revoke = add_cluster_command(actions, "revoke", run_revoke, "delete access keys; managers refuse them at once")
    revoke.add_argument("ids", metavar="ID", nargs="+", help="access key ids, as list shows them")


def _add_grants(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--allow",
        action="append",
        type=_grant,
        metavar="ACTIONS:QUEUES",
        help="e.g. 'SendMessage,GetQueue*:orders-*'; may be repeated ('' for nothing)",
    )
    command.add_argument(
        "--topics",
        action="append",
        type=_topic_grant,
        metavar="ACTIONS:TOPICS",
        help="e.g. 'Publish:orders-*'; may be repeated ('' for none). The key then has only the queues of --allow",
    )
    command.add_argument(
        "--full-access", action="store_true", help="allow every action but ShortenHistory on every queue and topic"
    )


def _add_expiry(command: argparse.ArgumentParser, default: str) -> None:
    text = f"after a duration such as 90d, at a time such as 2030-01-31T12:00:00Z, or never (default: {default})"
    command.add_argument("--expires", type=_expiry_ms, metavar="WHEN", help=text)


def _overlap_s(text: str) -> int:
    if (seconds := duration_s(text)) > OVERLAP_SECONDS_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is longer than {OVERLAP_SECONDS_MAX // 86_400} days")
    return seconds


def _expiry_ms(text: str) -> int:
    """0 means never, so no time may give it."""
    if is_age(text):
        return time.time_ns() // 1_000_000 + 1000 * duration_s(text)
    return 0 if text == "never" else max(1, time_ms(text))


def _grant(text: str, kind: str = "queues") -> GrantRow | None:
    if not text:
        return None
    actions, colon, queues = text.partition(":")
    if not colon:
        raise argparse.ArgumentTypeError(f"{text!r} is not ACTIONS:{kind.upper()}")
    from distribution_manager.access.key_cache import is_queue_pattern  # noqa: PLC0415 - slow, and only needed here

    patterns = [pattern.strip() for pattern in queues.split(",")]
    if not all(map(is_queue_pattern, patterns)):
        raise argparse.ArgumentTypeError(f"{queues!r}: write names of {kind}, with * or ?, and no ARNs or URLs")
    return {"actions": [action.strip() for action in actions.split(",")], "queues": patterns}


def _topic_grant(text: str) -> GrantRow | None:
    from distribution_manager.access.iam_wildcards import matcher  # noqa: PLC0415 - as above
    from distribution_manager.access.policy import TOPIC_ACTIONS  # noqa: PLC0415

    if (grant := _grant(text, "topics")) is None:
        return None
    for action in grant["actions"]:
        if not any(map(matcher(action, ignore_case=True), TOPIC_ACTIONS)):
            raise argparse.ArgumentTypeError(f"{action!r} is none of {', '.join(sorted(TOPIC_ACTIONS))}")
    return {"actions": grant["actions"], "queues": [], "topics": grant["queues"]}


def _grants(options: argparse.Namespace) -> list[GrantRow]:
    if options.full_access == bool(options.allow or options.topics):
        raise ConfigError("say what the key may do: either --allow and --topics, or --full-access")
    grants = list(filter(None, [_grant("*:*")] if options.full_access else options.allow or []))
    if options.topics is not None:
        for grant in grants:
            if "*" in grant["actions"] and "*" in grant["queues"]:  # It would cover all topics.
                grant["topics"] = []
        grants += filter(None, options.topics)
    return grants


def _new_credentials() -> tuple[str, str]:
    letters = "".join(secrets.choice(string.ascii_uppercase + string.digits) for _ in range(ID_CHARACTERS))
    return ID_PREFIX + letters, secrets.token_urlsafe(SECRET_BYTES)


def run_create(options: argparse.Namespace) -> None:
    access_key_id, secret = _new_credentials()
    key: NewKey = {
        "access_key_id": access_key_id,
        "user": options.user,
        "secret": secret,
        "account": options.account,
        "grants": _grants(options),
        "requests_per_second": options.requests_per_second,
        "bytes_per_second": options.bytes_per_second,
        "connections_max": options.connections_max,
        "created_ms": time.time_ns() // 1_000_000,
    }
    if options.expires:
        key["expires_ms"] = options.expires
    _print_secret(options, access_key_id, secret, **admin_client(options).create_access_key(key))


def run_rotate(options: argparse.Namespace) -> None:
    access_key_id, secret = _new_credentials()
    successor: Successor = {"access_key_id": access_key_id, "secret": secret}
    if options.expires is not None:
        successor["expires_ms"] = options.expires
    keys = admin_client(options).call(routes.ROTATE_KEY({"id": options.id, "overlap_s": options.overlap}, successor))
    _print_secret(options, access_key_id, secret, encrypted=keys["new"]["encrypted"])
    notify(f"the old key {_lasts(keys['old'])}, and the new one {_lasts(keys['new'])}")


def _lasts(key: KeyRow) -> str:
    if key["expired"]:
        return f"has EXPIRED at {key['expires']}"
    return f"works until {key['expires']}" if key["expires"] else "does not expire"


def _print_secret(options: argparse.Namespace, access_key_id: str, secret: str, *, encrypted: bool) -> None:
    if not encrypted:
        notify(
            "WARNING: the secret is stored in etcd UNENCRYPTED: anyone who can read etcd, or a backup of it, can use "
            "this key. Give --key-encryption-file to every manager, and create another key."
        )
    # with --json in the names of AWS's credential_process, so that an SDK could read it
    value = {"Version": 1, "AccessKeyId": access_key_id, "SecretAccessKey": secret}
    print_result(options, value, f"aws_access_key_id = {access_key_id}\naws_secret_access_key = {secret}")
    notify("this is the only time that the secret is shown")


def run_change(options: argparse.Namespace) -> None:
    change: KeyChange = {} if options.expires is None else {"expires_ms": options.expires}
    if not change or options.full_access or options.allow or options.topics:
        change["grants"] = _grants(options)
    key = admin_client(options).call(routes.CHANGE_KEY({"id": options.id}, change))
    print_result(options, key, _line(key))


def run_list(options: argparse.Namespace) -> int:
    """Shows all keys that can be read. If one cannot, names it on standard error and fails."""
    found = admin_client(options).access_keys()
    print_result(options, found["keys"], "\n".join(map(_line, found["keys"])) or "there are no access keys")
    if not found["checked"] and not options.json:
        notify("this manager has no --require-auth, so it accepts any key, even an expired or revoked one")
    for reason in found["unreadable"]:
        fail(f"{reason}: correct it with etcdctl, or revoke the key and create another")
    return FAILED if found["unreadable"] else 0


def _grant_text(grant: GrantRow) -> str:
    topics = f"(topics {','.join(grant['topics']) or 'none'})" if "topics" in grant else ""
    return f"{','.join(grant['actions'])}:{','.join(grant['queues'])}{topics}"


def _line(key: KeyRow) -> str:
    grants = " ".join(map(_grant_text, key["grants"]))
    account = f" account {key['account']}" if key["account"] else ""
    encrypted = "" if key["encrypted"] else " UNENCRYPTED"
    times = [key["created"]]
    if "last_used" in key:
        times.append(f"last used {key['last_used']}" if key["last_used"] else "no use recorded")
    if key["expires"]:
        times.append(f"{'EXPIRED' if key['expired'] else 'expires'} {key['expires']}")
    if key["successor"]:
        times.append(f"replaced by {key['successor']}")
    return f"{key['access_key_id']}  {key['user']:<20} {'  '.join(times)}  {grants or 'nothing'}{account}{encrypted}"


def run_revoke(options: argparse.Namespace) -> int:
    return remove_each(options, options.ids, admin_client(options).revoke_access_key, "revoked", CALLS_AT_ONCE_MAX)


def remove_each(
    options: argparse.Namespace, names: list[str], remove: Callable[[str], object], verb: str, at_once: int = 1
) -> int:
    """Remove keys or operators, and list them after ``verb``. One that cannot be removed does not save the others."""
    exit_status, removed = 0, []
    for some in batched(dict.fromkeys(names), at_once, strict=False):
        with ThreadPoolExecutor(at_once) as pool:
            calls = {name: pool.submit(remove, name) for name in some}
        for name, call in calls.items():
            try:
                call.result()
                removed.append(name)
            except ClusterError as error:
                exit_status = fail(str(error))
    print_result(options, {verb: removed}, f"{verb}: {', '.join(removed) or 'none'}")
    return exit_status

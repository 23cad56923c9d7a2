"""``shadowq backup ACTION`` and ``shadowq restore``. The work is done in ``backup/``."""

import argparse
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from shadowq.client.admin import Record
from shadowq.now import utc_text
from shadowq.protocol.limits import MIB
from shadowq.protocol.moves import Move, Property, consent_in
from shadowq.text.tables import counted, table
from shadowq.text.terminal import FAILED, fail, notify
from shadowq_tools.backup import check_and_prune, etcd_snapshots
from shadowq_tools.backup.create import ANY_REGION, create, lost_messages, report
from shadowq_tools.backup.errors import BackupError, DamagedError
from shadowq_tools.backup.forecast import Forecast
from shadowq_tools.backup.key_file import read_spellings
from shadowq_tools.backup.manifest import Manifest
from shadowq_tools.backup.repository import Repository, open_repository
from shadowq_tools.backup.restore import GO_ON, abort, restore
from shadowq_tools.backup.restore_plan import Wish
from shadowq_tools.backup.scheduled import ScheduledRun
from shadowq_tools.backup.succession import TAKE_OVER
from shadowq_tools.backup.targets import DirectoryTarget
from shadowq_tools.backup.work import Work
from shadowq_tools.cli.arguments import (
    ATTENTION,
    Run,
    add_command,
    add_group,
    add_local_command,
    is_age,
    positive_number,
    print_result,
    time_ms,
    whole_number,
)
from shadowq_tools.cli.cluster_selection import add_manager_options, admin_client
from shadowq_tools.cli.confirmation import add_without
from shadowq_tools.cli.progress import ProgressBar


def add_commands(commands: Any) -> None:
    actions = add_group(commands, "backup")

    new = add_local_command(actions, "create", run_create, "take an incremental backup of the running cluster")
    _add_place(new)
    new.add_argument("--full", action="store_true", help="copy everything again, and repair damaged objects")
    new.add_argument(
        "--survivors", action="store_true", help="before shadowq recover: copy what the reachable replicas have"
    )
    new.add_argument("--take-over", action="store_true", help="make the place of a lost cluster this cluster's")
    _add_region(new)
    add_manager_options(new)
    _add_scheduled(
        add_local_command(actions, "run", run_scheduled, "for timers: back up, prune and check, if that is due")
    )

    _add_upkeep(actions, "list", run_list, "list the backups")
    _add_upkeep(actions, "check", run_check, "verify all backups and snapshots of etcd, and list the damaged ones")
    prune = _add_upkeep(actions, "prune", run_prune, "remove old backups and unreferenced data")
    prune.add_argument("--keep-last", type=positive_number, required=True, metavar="N", help="keep the N newest")
    prune.add_argument(
        "--keep-daily",
        type=positive_number,
        default=0,
        metavar="N",
        help="also keep one backup per day for N days (UTC)",
    )
    prune.add_argument("--dry-run", action="store_true", help="only show what would be removed")

    text = "write the newest snapshot of etcd to standard output"
    snapshot = add_command(actions, "etcd-snapshot", run_etcd_snapshot, text)
    _add_place(snapshot)
    snapshot.add_argument("--before", type=time_ms, metavar="TIME", help="the newest before this, such as 2026-01-31")

    _add_restore(add_local_command(commands, "restore", run_restore))


def _add_scheduled(command: argparse.ArgumentParser) -> None:
    command.epilog = f"Exit status: 0 if all is well or nothing is due; {ATTENTION} for warnings; 1 for errors."
    _add_place(command)
    for flag, kind, default, text in (
        ("--every-s", whole_number, 900, "seconds between backups; 0: one is always due"),
        ("--keep-last", positive_number, 96, "keep the N newest backups"),
        ("--keep-daily", positive_number, 14, "also keep one backup per day for N days, and N snapshots of etcd"),
    ):
        command.add_argument(flag, type=kind, default=default, metavar="N", help=f"{text} (default: {default})")
    command.add_argument("--etcd", default="", metavar="URL,...", help="save a daily snapshot of etcd, with etcdctl")
    _add_region(command)
    add_manager_options(command)


def _add_region(command: argparse.ArgumentParser) -> None:
    text = f"where PLACE is: queues whose AllowedRegions lack it are left out. '{ANY_REGION}' consents for all queues"
    command.add_argument("--place-region", default="", metavar="REGION", help=text)


def _add_restore(command: argparse.ArgumentParser) -> None:
    _add_place(command, required=False)
    when = command.add_mutually_exclusive_group()
    when.add_argument("--backup", type=positive_number, metavar="N", help="backup number (default: the newest)")
    when.add_argument(
        "--at", type=_moment, metavar="TIME", help="point in time to restore, such as 2026-01-31T12:00:00Z"
    )
    command.add_argument(
        "--queue",
        action="append",
        default=[],
        metavar="NAME",
        help="only this queue; repeatable, with wildcards * and ?",
    )
    names = command.add_mutually_exclusive_group()
    names.add_argument("--as", dest="name", default="", metavar="NAME", help="the new name of a single queue")
    names.add_argument("--suffix", default="", metavar="TEXT", help="add this to each name, as in --suffix=-old")
    text = "drop the queues' ShadowFactor, AllowedRegions and PreferredPrimaryRegion"
    command.add_argument("--anywhere", action="store_true", help=text)
    command.add_argument(
        "--revive", action="append", default=[], metavar="NAME", help="also this revoked key or operator; as --queue"
    )
    add_without(command, Move.RESTORE, "ignore later restrictions of this; repeatable")
    text = "go on although a later backup, which may have withdrawn rights, is damaged"
    command.add_argument("--skip-damaged", action="store_true", help=text)
    keys = command.add_mutually_exclusive_group()
    keys.add_argument("--without-keys", action="store_true", help="skip access keys and operators")
    keys.add_argument("--only-keys", action="store_true", help="restore only access keys and operators, and no queue")
    instead = command.add_mutually_exclusive_group()
    instead.add_argument("--dry-run", action="store_true", help="run all checks, and change nothing")
    instead.add_argument("--abort", action="store_true", help="discard all queues whose restore is not finished")
    add_manager_options(command)


def _add_upkeep(actions: Any, name: str, run: Run, text: str) -> argparse.ArgumentParser:
    """A command that needs no cluster."""
    command = add_command(actions, name, run, text)
    _add_place(command)
    command.add_argument("--json", action="store_true", help="print the result as JSON")
    return command


def _add_place(command: argparse.ArgumentParser, *, required: bool = True) -> None:
    command.add_argument(
        "place", nargs=None if required else "?", metavar="PLACE", help="a directory, or s3://BUCKET/PREFIX"
    )
    command.add_argument(
        "--key-file",
        type=Path,
        required=required,
        metavar="FILE",
        help="file with the encryption key, from openssl rand -hex 32",
    )
    command.add_argument("--s3-endpoint", metavar="URL", help="URL of an S3-compatible server (default: Amazon S3)")


def _repository(options: argparse.Namespace) -> Repository:
    if not options.place or options.key_file is None:
        raise BackupError("name the backup repository, and its key with --key-file")
    keys = read_spellings(options.key_file)
    if not options.place.startswith("s3://"):
        if "://" in options.place or options.s3_endpoint:
            raise BackupError(
                f"{options.place} is not a bucket: write s3://BUCKET/PREFIX, and its URL as --s3-endpoint"
            )
        return open_repository(DirectoryTarget(Path(options.place)), keys)
    try:
        from shadowq_tools.backup.bucket import BucketTarget  # noqa: PLC0415 - boto3 is an extra
    except ImportError as error:
        raise BackupError("buckets need boto3: install ShadowQ with its extra s3, or run pip install boto3") from error
    return open_repository(BucketTarget(options.place, options.s3_endpoint), keys)


@contextmanager
def _working() -> Iterator[Work]:
    """Yield a Work with a progress bar. SIGTERM counts as Ctrl-C, so that a stopped service leaves no lock."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with ProgressBar() as bar:
            yield Work(bar.show)
    finally:
        signal.signal(signal.SIGTERM, before)


def _shown(manifest: Manifest) -> Record:
    queues = {one.name: sum(manifest.shards[shard].messages for shard in one.shard_keys) for one in manifest.queues}
    return {
        "backup": manifest.number,
        "time": utc_text(manifest.unix_ms),
        "time_ms": manifest.unix_ms,
        "queues": queues,
        "messages": sum(queues.values()),
        "access_keys": len(manifest.access.keys),
        "warnings": manifest.all_warnings,
    }


def _warn(warnings: list[str]) -> int:
    for warning in warnings:
        notify(warning)
    return ATTENTION if warnings else 0


def _listed(items: list[int] | list[str]) -> str:
    return ", ".join(map(str, items)) or "none"


def run_create(options: argparse.Namespace) -> int:
    options.goes_on = "the earlier backups are unchanged"
    admin = admin_client(options)
    with _working() as work:
        manifest, written_bytes = create(
            admin,
            _repository(options),
            work,
            full=options.full,
            survivors=options.survivors,
            take_over=options.take_over,
            region=options.place_region,
        )
    shown = _shown(manifest) | {"written_bytes": written_bytes}
    text = (
        f"backup {manifest.number} of {shown['time']}: {len(manifest.queues):,} queues, about {shown['messages']:,} "
        f"messages, {shown['access_keys']:,} access keys; {written_bytes / MIB:,.1f} MiB written and read back"
    )
    print_result(options, shown, text)
    if not ((lost := lost_messages(admin)) or manifest.warnings):  # a backup of survivors always has one
        report(admin, {"good_ms": manifest.unix_ms})
        if options.take_over:  # Scheduled runs have reported that this was due, and the next may be an hour away.
            report(admin, {"problem": ""})
    elif not (options.survivors or manifest.carries_access):  # Otherwise the next backup would take etcd for lost.
        report(admin, {"restored_ms": manifest.unix_ms})
    return _warn([*manifest.all_warnings, *lost])


def run_scheduled(options: argparse.Namespace) -> int:
    options.goes_on = "the next run does the rest"
    keep, etcd = check_and_prune.Keep(options.keep_last, options.keep_daily), options.etcd.replace(",", " ").split()
    with _working() as work:
        done = ScheduledRun(admin_client(options), work, options.every_s * 1000, keep, etcd, options.place_region)
        done.run(lambda: _repository(options))
    print_result(
        options, {"notes": done.notes, "warnings": done.warnings, "errors": done.errors}, "\n".join(done.notes)
    )
    exit_status = _warn([*done.warnings, *done.errors])
    return FAILED if done.errors else exit_status


def run_etcd_snapshot(options: argparse.Namespace) -> int:
    if sys.stdout.isatty():
        return fail("a snapshot is binary and holds secrets: redirect it, as in > etcd.backup")
    repository = _repository(options)
    times = etcd_snapshots.times(repository)
    unix_ms = max((one for one in times if options.before is None or one < options.before), default=None)
    if unix_ms is None:
        advice = f"the oldest is of {utc_text(times[0])}" if times else "shadowq backup run --etcd saves them"
        return fail(f"{repository.target} has no such snapshot of etcd: {advice}")
    try:
        sys.stdout.buffer.writelines(etcd_snapshots.read(repository, unix_ms))
        sys.stdout.buffer.flush()
    except DamagedError as error:
        return fail(f"{error}: discard the output, and add --before {utc_text(unix_ms)}")
    except OSError as error:
        return fail(f"cannot write the snapshot ({error.strerror}): discard the output, and redirect it elsewhere")
    notify(f"wrote the snapshot of etcd of {utc_text(unix_ms)}")
    return 0


def run_list(options: argparse.Namespace) -> int:
    """A damaged manifest does not hide the others."""
    repository, found, exit_status = _repository(options), [], 0
    for number in repository.numbers():
        try:
            found.append(_shown(repository.manifest(number)))
        except DamagedError as error:
            exit_status = fail(f"{error}: put a good copy there, or remove it")
    rows = [(one["backup"], one["time"], len(one["queues"]), one["messages"], len(one["warnings"])) for one in found]
    print_result(options, found, table(("BACKUP", "TIME", "QUEUES", "MESSAGES", "WARNINGS"), rows, numbers_from=2))
    return exit_status


def run_check(options: argparse.Namespace) -> int:
    with _working() as work:
        problems = check_and_prune.check(repository := _repository(options), work)
        snapshots = {utc_text(unix_ms): problem for unix_ms, problem in etcd_snapshots.check(repository).items()}
    intact = [number for number, problem in problems.items() if not problem]
    damaged = {number: problem for number, problem in problems.items() if problem}
    text = f"intact backups: {_listed(intact)}"
    if snapshots:
        text += f"\nintact snapshots of etcd: {_listed([time for time, problem in snapshots.items() if not problem])}"
    print_result(options, {"intact": intact, "damaged": damaged, "etcd_snapshots": snapshots}, text)
    exit_status = 0
    for problem in filter(None, snapshots.values()):
        exit_status = fail(f"{problem}: remove the folder of this snapshot of etcd, or wait until it is pruned")
    if not damaged:
        return exit_status
    found = f"damaged backups: {_listed(list(damaged))} ({damaged[max(damaged)]})"
    return fail(f"{found}: make a new one with shadowq backup create --full")


def run_prune(options: argparse.Namespace) -> None:
    options.goes_on = "the backups that are left are complete. Rerun the command to free the space"
    keep = check_and_prune.Keep(options.keep_last, options.keep_daily)
    with _working() as work:
        kept, removed = check_and_prune.prune(repository := _repository(options), keep, work, dry_run=options.dry_run)
    if repository.target.keeps_removed:
        notify(check_and_prune.FREES_NOTHING)
    text = f"{'would remove' if options.dry_run else 'removed'}: {_listed(removed)}\nkept: {_listed(kept)}"
    print_result(options, {"kept": kept, "removed": removed, "dry_run": options.dry_run}, text)


def run_restore(options: argparse.Namespace) -> int:
    if options.abort:
        if options.queue:
            return fail("--abort discards all unfinished queues: omit --queue")
        names = abort(admin_client(options))
        print_result(options, {"aborted": names}, f"discarded: {_listed(names)}")
        return 0
    if options.only_keys and (options.queue or options.name or options.suffix):
        return fail("--only-keys restores no queue: omit --queue, --as and --suffix")
    if options.revive and (options.queue or options.name or options.suffix or options.without_keys):
        return fail("--revive needs a restore of keys: omit --queue, --as, --suffix and --without-keys")
    repository, queues = _repository(options), tuple(options.queue)
    wish = Wish(
        options.backup,
        options.at,
        queues,
        options.name,
        options.suffix,
        options.anywhere,
        options.without_keys,
        options.only_keys,
        tuple(options.revive),
        consent_in(",".join(options.without + [Property.REGIONS.value] * options.anywhere), Move.RESTORE),
        options.skip_damaged,
    )
    options.goes_on = GO_ON
    with _working() as work:
        done = restore(admin_client(options), repository, wish, work, dry_run=options.dry_run)
    number, time = done.plan.manifest.number, utc_text(options.at or done.plan.manifest.unix_ms)
    lines = [f"{'would restore' if options.dry_run else 'restored'} from backup {number}, as of {time}:"]
    lines += [f"  {name}: {_contents(count, done.forecasts.get(name))}" for name, count in done.queues.items()]
    lines += [f"  {name}: unchanged, since it was restored before" for name in done.done_before]
    lines += [f"  access keys and operators: {done.access_records}"] if done.access_records or wish.only_keys else []
    lines += [f"{name} follows later changes of {_listed(changes)}" for name, changes in done.restricted.items()]
    lines += ["--without protection, or --without regions, overrides that"] if done.restricted else []
    if done.revoked:
        lines.append(f"left out, since they were revoked (--revive NAME overrides that): {_listed(done.revoked)}")
    if not done.owns_place:
        lines.append(f"this cluster makes no backups into that place, which is another's: {TAKE_OVER}")
    if done.access_records and not options.dry_run:  # keys that are missing from now on were revoked, not lost
        report(admin_client(options), {"restored_ms": done.plan.manifest.unix_ms})
    shown = {
        "backup": number,
        "time": time,
        "queues": done.queues,
        "expired": {name: one.expired for name, one in done.forecasts.items() if one.expired},
        "estimated": [name for name, one in done.forecasts.items() if not one.is_exact],
        "restored_before": done.done_before,
        "access_records": done.access_records,
        "revoked": done.revoked,
        "restricted": done.restricted,
        "warnings": done.plan.warnings,
        "dry_run": options.dry_run,
    }
    print_result(options, shown, "\n".join(lines))
    return _warn(done.plan.warnings)


def _contents(count: int, forecast: Forecast | None) -> str:
    text = counted(count, "message")
    if forecast and not forecast.is_exact:
        return f"about {text} at the backup's time; it is too large to look for tasks that are past their deadline"
    return f"{text}, of which {forecast.expired:,} would miss their deadline" if forecast and forecast.expired else text


def _moment(text: str) -> int:
    """An argument's type. An age would mean another time when an interrupted restore is repeated."""
    unix_ms = time_ms(text)
    if is_age(text):
        raise argparse.ArgumentTypeError(
            f"a relative time would change if you rerun the command: write {utc_text(unix_ms)}"
        )
    return unix_ms

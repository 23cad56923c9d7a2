"""Records that an access key or an operator was revoked, so that no restore brings it back.

Model: a revocation is an empty record under ``revoked/``. Its name identifies one credential, so a later operator of
the same name is not affected. Backups and running managers bring revocations to an etcd that lacks them.
Invariant: a credential is removed in the transaction that records its revocation. No revocation is ever removed.
"""

from distribution_manager.core.etcd.records import AccessKeyRecord, OperatorRecord, encode_record, token_digest
from distribution_manager.core.etcd.transactions import ABSENT, Compare, Put, Remove, Transaction
from distribution_manager.core.metadata.etcd_cache import Directory

Credential = AccessKeyRecord | OperatorRecord
PREFIX = "revoked/"


def name_of(key: str, credential: Credential | None) -> str:
    """``key`` is the credential's key in etcd. An unreadable record, None, stands for all that the key ever holds."""
    if credential is None:
        return f"{key}/"
    token = token_digest(credential.token_sha256)[:16] if isinstance(credential, OperatorRecord) else ""
    return f"{key}/{credential.created_ms}-{token}"


def names_against(key: str, credential: Credential | None) -> set[str]:
    """Returns the names of the revocations that would cover this credential."""
    return {name_of(key, credential), _name_of_all(key, credential), name_of(key, None)}


def _name_of_all(key: str, credential: Credential | None) -> str:
    """It covers all records of an access key, also the later ones that a restored etcd lacks (key_changes.py)."""
    return f"{key}/{credential.born_ms}-all" if isinstance(credential, AccessKeyRecord) else name_of(key, credential)


def add(key: str, credential: Credential, *, is_restored: bool = False) -> Transaction:
    """It fails if the key is taken, or if this credential was revoked: a request to add it may come late.

    The removal of an unreadable record stops only restores, so that its name can be used again.
    """
    names = names_against(key, credential) - (set() if is_restored else {name_of(key, None)})
    absent = [key, *(PREFIX + name for name in sorted(names))]
    return Transaction([Compare(one, ABSENT) for one in absent], [Put(key, encode_record(credential))], [key])


def revoke(directory: Directory, key: str, *, with_later_records: bool = False) -> Transaction:
    record = PREFIX + (_name_of_all if with_later_records else name_of)(key, directory.credential(key))
    return Transaction([], [Remove(key), Put(record, b"{}")], [record])


def repeat(directory: Directory, name: str) -> Transaction:
    """Brings a revocation to an etcd that lacks it. It fails if the credential is not as the directory has it."""
    key, record = name.rpartition("/")[0], PREFIX + name
    compares = [Compare(record, ABSENT), Compare(key, directory.revision(key))]
    removal = [Remove(key)] if name in names_against(key, directory.credential(key)) else []
    return Transaction(compares, [*removal, Put(record, b"{}")], [record, key])

"""Read and write the access control lists (DACLs) of Windows files."""

# pyright: reportMissingModuleSource=false, reportUnknownMemberType=false
from __future__ import annotations

import sys

assert sys.platform == "win32"

import msvcrt
import stat
from functools import cache
from typing import Any

import ntsecuritycon as rights
import win32api
import win32file
import win32security

from .windows_errors import os_errors

_api: Any = win32security  # Its stubs leave most types unknown.
_SYSTEM, _ADMINISTRATORS = "S-1-5-18", "S-1-5-32-544"
_OWNER = ("S-1-3-0", "S-1-3-4")  # CREATOR OWNER and OWNER RIGHTS.
# Everyone, Authenticated Users, Interactive and Users.
_ALL_USERS = ("S-1-1-0", "S-1-5-11", "S-1-5-4", "S-1-5-32-545")
_READ = rights.FILE_READ_DATA | rights.GENERIC_READ | rights.GENERIC_ALL
_WRITE = (
    rights.FILE_WRITE_DATA
    | rights.FILE_APPEND_DATA
    | rights.WRITE_DAC
    | rights.WRITE_OWNER
    | rights.GENERIC_WRITE
    | rights.GENERIC_ALL
)
_FULL_CONTROL = 0x1F01FF


def is_private_mode(mode: int) -> bool:
    """Return whether a POSIX mode denies other users read access."""
    return not mode & stat.S_IROTH


@cache
def account_sid() -> str:
    """Return the SID of the account that runs this process."""
    token = _api.OpenProcessToken(win32api.GetCurrentProcess(), _api.TOKEN_QUERY)
    sid, _ = _api.GetTokenInformation(token, _api.TokenUser)
    return _api.ConvertSidToStringSid(sid)


def _trusted() -> list[str]:
    # Like root, SYSTEM and the administrators can take any file anyway.
    return list(dict.fromkeys((account_sid(), _SYSTEM, _ADMINISTRATORS)))


def _dacl(accounts: list[str], *, directory: bool = False) -> Any:
    inherit = _api.OBJECT_INHERIT_ACE | _api.CONTAINER_INHERIT_ACE if directory else 0
    dacl = _api.ACL()
    for account in accounts:
        sid = _api.ConvertStringSidToSid(account)
        dacl.AddAccessAllowedAceEx(_api.ACL_REVISION, inherit, _FULL_CONTROL, sid)
    return dacl


def private_attributes(*, directory: bool = False) -> Any:
    """Return the security attributes that create a private file or directory."""
    descriptor = _api.SECURITY_DESCRIPTOR()
    descriptor.SetSecurityDescriptorDacl(1, _dacl(_trusted(), directory=directory), 0)
    protected = _api.SE_DACL_PROTECTED
    descriptor.SetSecurityDescriptorControl(protected, protected)
    attributes = _api.SECURITY_ATTRIBUTES()
    attributes.SECURITY_DESCRIPTOR = descriptor
    attributes.bInheritHandle = False
    return attributes


def create_private_directory(path: str) -> None:
    """Create a private directory, whose files inherit its DACL."""
    with os_errors(path):
        win32file.CreateDirectory(path, private_attributes(directory=True))


def path_of(file: int | str) -> str:
    """Return the path of an open descriptor, or ``file`` itself if it is a path."""
    if isinstance(file, str):
        return file
    with os_errors():
        return win32file.GetFinalPathNameByHandle(msvcrt.get_osfhandle(file), 0)


def set_private(path: str, private: bool, *, directory: bool) -> None:
    """Make a file private, or let it inherit the permissions of its directory."""
    dacl = _api.DACL_SECURITY_INFORMATION
    with os_errors(path):
        if private:
            descriptor = private_attributes(directory=directory).SECURITY_DESCRIPTOR
            protected = dacl | _api.PROTECTED_DACL_SECURITY_INFORMATION
            _api.SetFileSecurity(path, protected, descriptor)
        else:  # Only this function adds the entries that the directory passes on.
            _api.SetNamedSecurityInfo(
                path,
                _api.SE_FILE_OBJECT,
                dacl | _api.UNPROTECTED_DACL_SECURITY_INFORMATION,
                *(None, None, _dacl([account_sid()], directory=directory), None),
            )


def _descriptor(path: str) -> Any:
    parts = _api.DACL_SECURITY_INFORMATION | _api.OWNER_SECURITY_INFORMATION
    with os_errors(path):
        return _api.GetFileSecurity(path, parts)


def _accounts_with(descriptor: Any, access: int) -> set[str]:
    dacl = descriptor.GetSecurityDescriptorDacl()
    if dacl is None:  # A missing DACL allows everything.
        return {_ALL_USERS[0]}
    found: set[str] = set()
    for index in range(dacl.GetAceCount()):
        try:
            (kind, flags), mask, *_, sid = dacl.GetAce(index)
        except NotImplementedError:  # A conditional entry can allow any user.
            return {_ALL_USERS[0]}
        applies = not flags & _api.INHERIT_ONLY_ACE
        if kind == _api.ACCESS_ALLOWED_ACE_TYPE and applies and mask & access:
            found.add(_api.ConvertSidToStringSid(sid))
    return found


def is_private(path: str) -> bool:
    """Return whether only this account, SYSTEM and administrators can read a file."""
    return _accounts_with(_descriptor(path), _READ) <= {*_trusted(), *_OWNER}


def is_readable_by_all(path: str) -> bool:
    """Return whether a group that contains every user can read a file."""
    return not _accounts_with(_descriptor(path), _READ).isdisjoint(_ALL_USERS)


def is_writable_by_others(path: str) -> bool:
    """Return whether an account that is not an administrator can change a file."""
    descriptor = _descriptor(path)
    owner = _api.ConvertSidToStringSid(descriptor.GetSecurityDescriptorOwner())
    return not {owner, *_accounts_with(descriptor, _WRITE)} <= {*_trusted(), *_OWNER}

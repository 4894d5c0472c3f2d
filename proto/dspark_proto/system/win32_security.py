"""Reads and builds Windows' access control lists (ACLs), which take the place of a file's owner and mode.

Users and groups are named by their security identifiers (SIDs), in text form.
"""

import ctypes
import sys
from ctypes import byref, c_uint32, c_void_p
from functools import cache
from pathlib import Path
from typing import NamedTuple

from . import win32

# Access rights, from winnt.h.
FILE_WRITE_DATA = 0x2
FILE_APPEND_DATA = 0x4
FILE_READ_EA = 0x8
FILE_DELETE_CHILD = 0x40
FILE_READ_ATTRIBUTES = 0x80
DELETE = 0x10000
READ_CONTROL = 0x20000
WRITE_DAC = 0x40000
WRITE_OWNER = 0x80000
SYNCHRONIZE = 0x100000
GENERIC_ALL = 0x10000000
GENERIC_WRITE = 0x40000000
GENERIC_READ = 0x80000000

READ_OR_MODIFY_RIGHTS = ~(FILE_READ_EA | FILE_READ_ATTRIBUTES | READ_CONTROL | SYNCHRONIZE)
"""All rights except the harmless ones: to read a file's attributes and its ACL, and to wait for it."""
MODIFY_RIGHTS = (
    FILE_WRITE_DATA
    | FILE_APPEND_DATA
    | FILE_DELETE_CHILD
    | DELETE
    | WRITE_DAC
    | WRITE_OWNER
    | GENERIC_ALL
    | GENERIC_WRITE
)

OWNER_SECURITY_INFORMATION = 0x1
DACL_SECURITY_INFORMATION = 0x4
PROTECTED_DACL_SECURITY_INFORMATION = 0x80000000
ACCESS_ALLOWED_ACE_TYPE = 0
ACCESS_ALLOWED_CALLBACK_ACE_TYPE = 9
INHERIT_ONLY_ACE = 0x8
SDDL_REVISION_1 = 1
SE_FILE_OBJECT = 1
TOKEN_QUERY = 0x8
TokenUser = 1

EVERYONE_SID = "S-1-1-0"
OWNER_RIGHTS_SID = "S-1-3-4"
LOCAL_SYSTEM_SID = "S-1-5-18"
ADMINISTRATORS_SID = "S-1-5-32-544"


class ACCESS_ALLOWED_ACE(ctypes.Structure):
    """One entry of an ACL, with the fields of its ACE_HEADER inlined."""

    _fields_ = (
        ("AceType", ctypes.c_uint8),
        ("AceFlags", ctypes.c_uint8),
        ("AceSize", ctypes.c_uint16),
        ("Mask", c_uint32),
        ("SidStart", c_uint32),
    )


class FileAccess(NamedTuple):
    """The SID of a file's owner, and the SIDs of the other users and groups who have access to it."""

    owner: str
    others: list[str]


if sys.platform == "win32":

    @cache
    def current_user_sid() -> str:
        """Return the SID of the user who runs this process."""
        token = c_void_p()
        user = (c_void_p * 32)()  # a TOKEN_USER, which begins with a pointer to the SID, and space for that SID
        win32.check(win32.advapi32.OpenProcessToken(win32.CURRENT_PROCESS, TOKEN_QUERY, byref(token)))
        win32.check(win32.advapi32.GetTokenInformation(token, TokenUser, user, ctypes.sizeof(user), byref(c_uint32())))
        win32.kernel32.CloseHandle(token)
        return _format_sid(user[0])

    @cache
    def private_descriptor(*, inheritable: bool = False) -> c_void_p:
        """Return a security descriptor that gives this user full access, and inherits nothing from the parent folder.

        With `inheritable`, a folder passes that access on to its files and subfolders.
        """
        user = current_user_sid()
        ace_flags = "OICI" if inheritable else ""
        sddl = f"O:{user}D:P(A;{ace_flags};FA;;;{user})"
        descriptor = c_void_p()
        convert = win32.advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW
        win32.check(convert(sddl, SDDL_REVISION_1, byref(descriptor), None))
        return descriptor

    def read_access(path: Path, rights: int) -> FileAccess:
        """Return the owner of `path`, and who else has any of `rights`.

        This user is not listed among the others. Nor are the administrators and the system, who are trusted like root.
        """
        owner_sid = c_void_p()
        acl = c_void_p()
        descriptor = c_void_p()
        information = OWNER_SECURITY_INFORMATION | DACL_SECURITY_INFORMATION
        error_code = win32.advapi32.GetNamedSecurityInfoW(
            str(path), SE_FILE_OBJECT, information, byref(owner_sid), None, byref(acl), None, byref(descriptor)
        )
        if error_code:
            raise ctypes.WinError(error_code)
        try:
            # A file system such as FAT stores neither ACLs nor owners.
            allowed = _find_allowed_sids(acl, rights) if acl else {EVERYONE_SID}
            owner = _format_sid(owner_sid.value) if owner_sid else EVERYONE_SID
        finally:
            win32.kernel32.LocalFree(descriptor)

        trusted = {current_user_sid(), ADMINISTRATORS_SID, LOCAL_SYSTEM_SID, OWNER_RIGHTS_SID}
        if owner != EVERYONE_SID:
            trusted.add(owner)
        return FileAccess(owner, sorted(allowed - trusted))

    def _find_allowed_sids(acl: c_void_p, rights: int) -> set[str]:
        sids = set()
        pointer = c_void_p()
        index = 0
        while win32.advapi32.GetAce(acl, index, byref(pointer)) and pointer.value:
            ace = ACCESS_ALLOWED_ACE.from_address(pointer.value)
            allows = ace.AceType in (ACCESS_ALLOWED_ACE_TYPE, ACCESS_ALLOWED_CALLBACK_ACE_TYPE)
            applies_here = not ace.AceFlags & INHERIT_ONLY_ACE
            if allows and applies_here and ace.Mask & rights:
                sids.add(_format_sid(pointer.value + ACCESS_ALLOWED_ACE.SidStart.offset))
            index += 1
        return sids

    def _format_sid(address: int | None) -> str:
        buffer = ctypes.c_wchar_p()
        win32.check(win32.advapi32.ConvertSidToStringSidW(c_void_p(address), byref(buffer)))
        text = str(buffer.value)
        win32.kernel32.LocalFree(buffer)
        return text

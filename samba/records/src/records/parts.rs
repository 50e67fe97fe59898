//! Structures inside records that are the same in all layouts.

use statedb::{FileKey, LeaseKey};

use super::error::Problem;
use super::identity::{SecurityId, ServerId, UnixMicros, UnixNanos};
use super::ndr::{Field, Ndr, Result};
use super::open_global::CookieStat;

/// The field names of the time stamps in a durable cookie's `stat_info`, in their stored order.
pub(super) const TIMES: [Field; 4] = [
    "backend_cookie.stat_info.st_ex_atime",
    "backend_cookie.stat_info.st_ex_mtime",
    "backend_cookie.stat_info.st_ex_ctime",
    "backend_cookie.stat_info.st_ex_btime",
];

impl Ndr<'_> {
    /// Decodes or encodes the field `db_rec`. It is a pointer into smbd's memory, and is always stored as
    /// zero.
    pub(super) fn db_rec(&mut self) -> Result {
        self.constant("info.db_rec", 0, "null")
    }

    pub(super) fn server_id(&mut self, field: Field, server_id: &mut ServerId) -> Result {
        self.align(field, 8)?;
        self.packed_server_id(field, server_id)
    }

    /// Decodes or encodes a server id that smbd stores without NDR's usual alignment to 8 bytes. The calls
    /// below do align each field to 4 bytes. That never adds padding, because such an id always begins at a
    /// multiple of 4.
    pub(super) fn packed_server_id(&mut self, field: Field, server_id: &mut ServerId) -> Result {
        self.udlong(field, &mut server_id.pid)?;
        self.u32(field, &mut server_id.task_id)?;
        self.u32(field, &mut server_id.vnn)?;
        self.udlong(field, &mut server_id.unique_id)
    }

    pub(super) fn file_key(&mut self, field: Field, file: &mut FileKey) -> Result {
        self.udlong(field, &mut file.device)?;
        self.udlong(field, &mut file.inode)?;
        self.udlong(field, &mut file.extid)
    }

    pub(super) fn lease_key(&mut self, field: Field, lease_key: &mut LeaseKey) -> Result {
        self.align(field, 8)?;
        self.guid(field, &mut lease_key.0)
    }

    pub(super) fn sid(&mut self, field: Field, sid: &mut SecurityId) -> Result {
        self.align(field, 4)?;
        let position = self.position();
        self.u8(field, &mut sid.revision)?;
        self.check(sid.revision == 1, position, field, Problem::unexpected(sid.revision, "revision 1"))?;

        let mut count = u8::try_from(sid.sub_authorities.len()).expect("checked when it was decoded");
        self.u8(field, &mut count)?;
        let problem = Problem::unexpected(count, "a number of sub-authorities, at most 15");
        self.check(usize::from(count) <= SecurityId::SUB_AUTHORITIES_MAX, position + 1, field, problem)?;

        sid.authority = self.array(field, sid.authority)?;
        sid.sub_authorities.resize(count.into(), 0);
        sid.sub_authorities.iter_mut().try_for_each(|sub_authority| self.u32(field, sub_authority))
    }

    pub(super) fn stat(&mut self, stat: &mut CookieStat) -> Result {
        self.hyper("backend_cookie.stat_info.st_ex_dev", &mut stat.device)?;
        self.hyper("backend_cookie.stat_info.st_ex_ino", &mut stat.inode)?;
        self.hyper("backend_cookie.stat_info.st_ex_mode", &mut stat.mode)?;
        self.hyper("backend_cookie.stat_info.st_ex_nlink", &mut stat.nlink)?;
        self.hyper("backend_cookie.stat_info.st_ex_uid", &mut stat.uid)?;
        self.hyper("backend_cookie.stat_info.st_ex_gid", &mut stat.gid)?;
        self.hyper("backend_cookie.stat_info.st_ex_rdev", &mut stat.rdev)?;
        self.hyper("backend_cookie.stat_info.st_ex_size", &mut stat.size)?;
        self.unix_nanos(TIMES[0], &mut stat.atime)?;
        self.unix_nanos(TIMES[1], &mut stat.mtime)?;
        self.unix_nanos(TIMES[2], &mut stat.ctime)?;
        self.unix_nanos(TIMES[3], &mut stat.btime)?;
        self.hyper("backend_cookie.stat_info.st_ex_blksize", &mut stat.block_size)?;
        self.hyper("backend_cookie.stat_info.st_ex_blocks", &mut stat.blocks)?;
        self.u32("backend_cookie.stat_info.st_ex_flags", &mut stat.flags)?;
        self.u32("backend_cookie.stat_info.st_ex_iflags", &mut stat.internal_flags)
    }

    pub(super) fn unix_nanos(&mut self, field: Field, time: &mut UnixNanos) -> Result {
        self.signed_hyper(field, &mut time.seconds)?;
        self.u32(field, &mut time.nanos)
    }

    pub(super) fn unix_micros(&mut self, field: Field, time: &mut UnixMicros) -> Result {
        self.hyper(field, &mut time.seconds)?;
        self.u32(field, &mut time.micros)
    }
}

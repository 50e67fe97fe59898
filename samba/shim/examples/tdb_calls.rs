//! Makes the libtdb calls that it reads from standard input, one on each line, and prints the result of each.
//!
//! It stands in for `smbd`: the shim's tests preload the shim into it. It can also be used to observe a
//! sidecar without Samba. `NAME` is the file name of a database, keys and values are hexadecimal, and `-` is
//! an empty value.
//!
//! ```text
//! open PATH              -> ok | failed
//! store NAME KEY VALUE   -> ok | error CODE
//! storev NAME KEY VALUE… -> ok | error CODE
//! delete NAME KEY        -> ok | error CODE
//! fetch NAME KEY         -> VALUE | -
//! parse NAME KEY         -> VALUE | -
//! lock NAME KEY          -> ok | error CODE
//! unlock NAME KEY        -> ok | error CODE
//! pid                    -> PID
//! fork                   -> PID of the child, which reads the following lines
//! reopen                 -> ok | failed; as in each child of `smbd` that serves
//! block MILLISECONDS     -> ok, after a system call of that length with all signals blocked
//! become UID             -> ok | failed; changes the user of this thread only, as Samba does
//! seteuid UID            -> ok | failed; changes the user of all threads, as the C library does
//! printenv VARIABLE      -> the value in a program that is executed from here | -
//! ```
//!
//! Without libtdb it ends with status 77.

#![expect(unsafe_code, reason = "libtdb is a C library")]
#![expect(clippy::print_stdout, reason = "what a program says to its user")]

use std::collections::HashMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io::Write;
use std::ptr;
use std::time::Duration;

const NO_LIBTDB: i32 = 77;
const TDB_REPLACE: c_int = 1;

#[repr(C)]
#[derive(Clone, Copy)]
struct Data {
    dptr: *mut u8,
    dsize: usize,
}

type Parser = unsafe extern "C" fn(Data, Data, *mut c_void) -> c_int;
type OpenEx = unsafe extern "C" fn(
    *const c_char,
    c_int,
    c_int,
    c_int,
    libc::mode_t,
    *const c_void,
    *const c_void,
) -> *mut c_void;
type Store = unsafe extern "C" fn(*mut c_void, Data, Data, c_int) -> c_int;
type Storev = unsafe extern "C" fn(*mut c_void, Data, *const Data, c_int, c_int) -> c_int;
/// The signature of `tdb_delete`, `tdb_chainlock` and `tdb_chainunlock`.
type OfKey = unsafe extern "C" fn(*mut c_void, Data) -> c_int;
type Error = unsafe extern "C" fn(*mut c_void) -> c_int;
type Fetch = unsafe extern "C" fn(*mut c_void, Data) -> Data;
type ParseRecord = unsafe extern "C" fn(*mut c_void, Data, Parser, *mut c_void) -> c_int;

fn main() {
    // Load libtdb with RTLD_GLOBAL, so that `dlsym` finds its functions. A preloaded library such as the shim
    // still takes precedence.
    // SAFETY: the name is a C string.
    let libtdb = unsafe { libc::dlopen(c"libtdb.so.1".as_ptr(), libc::RTLD_NOW | libc::RTLD_GLOBAL) };
    if libtdb.is_null() {
        std::process::exit(NO_LIBTDB);
    }
    // Call `pidfile_create` as `smbd` does, so that the shim treats this program as `smbd`. We do not link
    // Samba, so the function exists only if the shim is preloaded.
    // SAFETY: both arguments are C strings.
    unsafe {
        if let Some(create) = symbol::<unsafe extern "C" fn(*const c_char, *const c_char)>(c"pidfile_create")
        {
            create(c"/nowhere".as_ptr(), c"smbd".as_ptr());
        }
    }
    let mut databases = HashMap::new();
    let mut line = String::new();
    while std::io::stdin().read_line(&mut line).is_ok_and(|length| length > 0) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let answer = call(&mut databases, &words).unwrap_or_else(|| format!("cannot: {line}"));
        println!("{answer}");
        let _ = std::io::stdout().flush();
        line.clear();
    }
}

fn call(databases: &mut HashMap<String, *mut c_void>, words: &[&str]) -> Option<String> {
    let database = |name: &str| databases.get(name).copied();
    match words {
        ["open", path] => {
            let context = open(path)?;
            let name = path.rsplit('/').next()?;
            databases.insert(name.to_owned(), context);
            Some(ok_if(!context.is_null()))
        }
        ["store", name, key, value] => {
            let key = from_hex(key)?;
            let value = from_hex(value)?;
            // SAFETY: the database is open, and the buffers outlive the call.
            let result = unsafe {
                symbol::<Store>(c"tdb_store")?(database(name)?, data(&key), data(&value), TDB_REPLACE)
            };
            result_of(result, database(name)?)
        }
        ["storev", name, key, pieces @ ..] => {
            let key = from_hex(key)?;
            let pieces: Vec<Vec<u8>> = pieces.iter().map(|piece| from_hex(piece)).collect::<Option<_>>()?;
            let pieces: Vec<Data> = pieces.iter().map(|piece| data(piece)).collect();
            let count = c_int::try_from(pieces.len()).ok()?;
            let storev = symbol::<Storev>(c"tdb_storev")?;
            // SAFETY: the database is open, and the buffers outlive the call.
            let result = unsafe { storev(database(name)?, data(&key), pieces.as_ptr(), count, TDB_REPLACE) };
            result_of(result, database(name)?)
        }
        [verb @ ("delete" | "lock" | "unlock"), name, key] => {
            let key = from_hex(key)?;
            let function = symbol::<OfKey>(match *verb {
                "delete" => c"tdb_delete",
                "lock" => c"tdb_chainlock",
                _ => c"tdb_chainunlock",
            })?;
            // SAFETY: the database is open, and the buffers outlive the call.
            let result = unsafe { function(database(name)?, data(&key)) };
            result_of(result, database(name)?)
        }
        ["fetch", name, key] => {
            let key = from_hex(key)?;
            // SAFETY: the database is open, and the buffers outlive the call.
            let fetched = unsafe { symbol::<Fetch>(c"tdb_fetch")?(database(name)?, data(&key)) };
            if fetched.dptr.is_null() {
                return Some("-".to_owned());
            }
            // SAFETY: `fetched.dptr` points to `fetched.dsize` bytes that libtdb has allocated with malloc.
            // We own that buffer, and free it only once.
            unsafe {
                let value = to_hex(std::slice::from_raw_parts(fetched.dptr, fetched.dsize));
                libc::free(fetched.dptr.cast());
                Some(value)
            }
        }
        ["parse", name, key] => {
            let key = from_hex(key)?;
            let mut value = "-".to_owned();
            let parse_record = symbol::<ParseRecord>(c"tdb_parse_record")?;
            // SAFETY: the database is open. The key and the `String` that `keep` expects outlive the call.
            unsafe { parse_record(database(name)?, data(&key), keep, (&raw mut value).cast()) };
            Some(value)
        }
        ["pid"] => Some(std::process::id().to_string()),
        ["fork"] => fork(),
        // SAFETY: the call takes no pointers.
        ["reopen"] => {
            Some(ok_if(unsafe { symbol::<unsafe extern "C" fn(c_int) -> c_int>(c"tdb_reopen_all")?(1) } == 0))
        }
        ["block", milliseconds] => block(Duration::from_millis(milliseconds.parse().ok()?)),
        ["become", uid] => {
            let unchanged = libc::uid_t::MAX;
            let uid = uid.parse::<libc::uid_t>().ok()?;
            // SAFETY: the call takes no pointers.
            Some(ok_if(unsafe { libc::syscall(libc::SYS_setresuid, unchanged, uid, unchanged) } == 0))
        }
        // SAFETY: the call takes no pointers.
        ["seteuid", uid] => Some(ok_if(unsafe { libc::seteuid(uid.parse().ok()?) } == 0)),
        ["printenv", variable] => {
            let output = std::process::Command::new("printenv").arg(variable).output().ok()?;
            let value = String::from_utf8_lossy(&output.stdout).trim().to_owned();
            Some(if value.is_empty() { "-".to_owned() } else { value })
        }
        _ => None,
    }
}

fn open(path: &str) -> Option<*mut c_void> {
    let path = CString::new(path).ok()?;
    let flags = libc::O_RDWR | libc::O_CREAT;
    let open_ex = symbol::<OpenEx>(c"tdb_open_ex")?;
    // SAFETY: the path is a C string. The null pointers select libtdb's default logging and hash function.
    Some(unsafe { open_ex(path.as_ptr(), 0, 0, flags, 0o600, ptr::null(), ptr::null()) })
}

fn ok_if(succeeded: bool) -> String {
    if succeeded { "ok" } else { "failed" }.to_owned()
}

fn block(time: Duration) -> Option<String> {
    // SAFETY: all-zero bytes are a valid `sigset_t`, and `all` outlives the calls that use it.
    unsafe {
        let mut all: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&mut all);
        libc::pthread_sigmask(libc::SIG_BLOCK, &all, ptr::null_mut());
        std::thread::sleep(time);
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &all, ptr::null_mut());
    }
    Some("ok".to_owned())
}

/// Forks the process. The child goes on reading commands, while the parent waits for the child and exits with
/// the same status.
fn fork() -> Option<String> {
    // SAFETY: the only other thread is the shim's, which holds no lock that the child needs.
    match unsafe { libc::fork() } {
        -1 => None,
        0 => Some(std::process::id().to_string()),
        child => {
            let mut status = 0;
            // SAFETY: `status` is writable.
            unsafe { libc::waitpid(child, &mut status, 0) };
            std::process::exit(libc::WEXITSTATUS(status));
        }
    }
}

unsafe extern "C" fn keep(_key: Data, value: Data, kept: *mut c_void) -> c_int {
    // SAFETY: `value` is valid during this call, and `kept` points to the `String` that the `parse` command
    // passed.
    unsafe {
        let bytes = if value.dsize == 0 { &[] } else { std::slice::from_raw_parts(value.dptr, value.dsize) };
        *kept.cast::<String>() = to_hex(bytes);
    }
    0
}

fn result_of(result: c_int, database: *mut c_void) -> Option<String> {
    if result == 0 {
        return Some("ok".to_owned());
    }
    // SAFETY: the database is open.
    let error = unsafe { symbol::<Error>(c"tdb_error")?(database) };
    Some(format!("error {error}"))
}

/// The function that a program linked with libtdb would call by this name.
fn symbol<F: Copy>(name: &CStr) -> Option<F> {
    assert_eq!(size_of::<F>(), size_of::<*mut c_void>(), "F is a function pointer");
    // SAFETY: the string argument is NUL-terminated.
    let address = unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) };
    // SAFETY: each caller chooses `F` to match the C signature of the function `name`.
    (!address.is_null()).then(|| unsafe { std::mem::transmute_copy(&address) })
}

fn data(bytes: &[u8]) -> Data {
    Data { dptr: bytes.as_ptr().cast_mut(), dsize: bytes.len() }
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    if text == "-" {
        return Some(Vec::new());
    }
    text.as_bytes()
        .chunks(2)
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok())
        .collect()
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

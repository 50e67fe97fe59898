# Makes the directory below the mount point $1 empty and immutable. Prints where it has put stray files.
# Runs in a mount namespace of its own.
set -eu
name=$(basename "$1")
if [ "$(realpath "$(dirname "$1")")" != "$(dirname "$1")" ]; then echo "its path has a link" >&2; exit 1; fi
# A bind mount does not include the mounts inside, so nothing below can touch the storage.
mount --no-mtab --bind "$(dirname "$1")" /tmp
cd /tmp
if [ -L "./$name" ]; then echo "it is a symbolic link" >&2; exit 1; fi
if [ -n "$(ls -A "./$name")" ]; then
    chattr -i "./$name" || true
    stray=$(mktemp -d "./$name.stray.XXXXXX")
    find "./$name" -mindepth 1 -maxdepth 1 -exec mv -t "$stray" {} +
    echo "$(dirname "$1")/${stray#./}"
fi
# Other users cannot even list it. This fails if it is immutable already.
chmod 0 "./$name" 2>/dev/null || true
chattr +i "./$name"

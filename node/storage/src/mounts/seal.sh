# Makes the local directory underneath the mount point $1 empty and immutable, so that nothing can be written
# there while the storage is unmounted. Any files in it are moved to a new directory, whose path is printed.
# The caller must run this script in a private mount namespace, because it mounts over /tmp.
set -eu
name=$(basename "$1")
if [ "$(realpath "$(dirname "$1")")" != "$(dirname "$1")" ]; then echo "its path has a link" >&2; exit 1; fi
# A bind mount omits nested mounts, so the following commands see the local directory and not the storage.
mount --no-mtab --bind "$(dirname "$1")" /tmp
cd /tmp
if [ -L "./$name" ]; then echo "it is a symbolic link" >&2; exit 1; fi
if [ -n "$(ls -A "./$name")" ]; then
    chattr -i "./$name" || true
    stray=$(mktemp -d "./$name.stray.XXXXXX")
    find "./$name" -mindepth 1 -maxdepth 1 -exec mv -t "$stray" {} +
    echo "$(dirname "$1")/${stray#./}"
fi
# Prevent other users from listing the directory. chmod fails harmlessly if it is already immutable.
chmod 0 "./$name" 2>/dev/null || true
chattr +i "./$name"

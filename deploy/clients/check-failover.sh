#!/bin/sh
# Checks on macOS or Linux whether an open file survives a failover. See docs/operating/clients.md.
#
#     sh check-failover.sh DIRECTORY [SECONDS]
set -u
file=${1:?name a directory of the mounted share}/holdfast-check-$(date +%s)-$$.txt
seconds=${2:-120}
echo "client: $(uname -srm) $(sw_vers -productVersion 2>/dev/null)"
echo "file: $file"

# The rest is written in Perl, because a shell cannot flush an open file from the client's cache to the
# server.
exec perl - "$file" "$seconds" <<'END'
use strict;
use Digest::SHA 'sha256_hex';
use Fcntl;
use IO::Handle;
use Time::HiRes qw(sleep time);

my ($path, $seconds) = @ARGV;
my ($written, $records, $pause) = ('', 0, 0);
$| = 1;
sub fail { print "result: FAILED after $records records: @_\n"; exit 1 }

$seconds >= 1 or fail "$seconds is not a number of seconds";
sysopen my $file, $path, O_RDWR | O_CREAT | O_EXCL or fail "open: $!";
print "Writing for $seconds s. Switch off the serving node now.\n";
for (my $end = time + $seconds; time < $end; sleep 0.1) {
    my ($record, $began) = (sprintf("%015d\n", $records) x 256, time);
    syswrite($file, $record) == length $record or fail "write: $!";
    $file->sync or fail "flush: $!";
    $pause = time - $began if time - $began > $pause;
    $written .= $record;
    $records++;
}
close $file or fail "close: $!";
printf "records: %d\nlongest pause: %.1f s\nsha256: %s\n", $records, $pause, sha256_hex $written;
open $file, '<:raw', $path or fail "open for reading: $!";
do { local $/; <$file> } eq $written or fail 'the file differs from what was written';
print "result: no error. Now run `holdfast failovers show` and `sha256sum` on the serving node.\n";
END

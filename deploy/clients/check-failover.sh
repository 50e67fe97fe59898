#!/bin/sh
# Checks on macOS or Linux whether open files survive a failover. See docs/operating/clients.md.
#
#     sh check-failover.sh DIRECTORY
set -u
directory=${1:?name a directory of the mounted share}
echo "client: $(uname -srm) $(sw_vers -productVersion 2>/dev/null)"

# The rest is written in Perl, because a shell can neither lock a file nor flush it.
exec perl /dev/fd/3 "$directory" 3<<'END'
use strict;
use Fcntl qw(:DEFAULT :flock);
use File::Path 'remove_tree';
use IO::Handle;
use IO::Select;
use Time::HiRes qw(sleep time);

$| = 1;
sub fail { print "result: FAILED: @_\n"; exit 1 }
sub contents { open my $file, '<:raw', $_[0] or return "cannot open: $!"; local $/; <$file> }
sub put { syswrite($_[0], $_[1]) == length $_[1] }

# `holdfast drill` computes the code from the paths, and prints it only if the handles were reclaimed.
my $number = int rand 1e6;
my $code = ($number * 7919 + 13) % 1e6;
my $root = "$ARGV[0]/holdfast-check-$number";
my @kinds = qw(idle locked unflushed renamed twice delete-on-close);
my (%file, %path);
mkdir $_ or fail "cannot make a directory in $ARGV[0]: $!" for $root, map "$root/$_", @kinds, 'copies';
for my $kind (@kinds) {
    $path{$kind} = "$root/$kind/file";
    sysopen $file{$kind}, $path{$kind}, O_RDWR | O_CREAT | O_EXCL or fail "$kind: open: $!";
    put $file{$kind}, "before\n" or fail "$kind: write: $!";
    $kind eq 'unflushed' or $file{$kind}->sync or fail "$kind: flush: $!";
}
flock $file{locked}, LOCK_EX | LOCK_NB or fail "locked: lock: $!";
rename $path{renamed}, "$root/renamed/new" or fail "renamed: rename: $!";
$path{renamed} = "$root/renamed/new";
sysopen my $second, $path{twice}, O_RDONLY or fail "twice: open: $!";
unlink delete $path{'delete-on-close'} or fail "delete-on-close: unlink: $!";

print "The files are open. Now run `holdfast drill NODE --wait` on a server, and enter the code that it prints.\n";
print "If it prints none, press Enter.\n";
my ($attempts, $pause, @copied) = (0, 0);
until (IO::Select->new(\*STDIN)->can_read(0.2)) {
    my ($name, $began, $copy) = (++$attempts, time);
    sysopen $copy, "$root/copies/$name", O_WRONLY | O_CREAT
        and put $copy, "$name\n" x 1000 and $copy->sync and close $copy and push @copied, $name
        or print "the copy $name got an error: $!\n";
    $pause = time - $began if time - $began > $pause;
}
my $answer = <STDIN> =~ s/\s//gr;
printf "copies: %d, of which %d got an error\nlongest pause: %.1f s\n", $attempts, $attempts - @copied, $pause;

print "Checking the files. That can take a minute.\n";
my @errors;
for my $kind (@kinds) {
    put $file{$kind}, "after\n" and $file{$kind}->sync or push @errors, "$kind: write: $!";
}
my $read;
sysread $second, $read, 100;
$read eq "before\nafter\n" or push @errors, 'twice: the second handle reads something else';
close $second;
close $file{$_} or push @errors, "$_: close: $!" for @kinds;
contents($path{$_}) eq "before\nafter\n" or push @errors, "$_: the contents differ" for sort keys %path;
contents("$root/copies/$_") eq "$_\n" x 1000 or push @errors, "the copy $_ differs" for @copied;
# Linux closes a file on the server a few seconds after the program has.
my $is_deleted = sub { opendir my $directory, "$root/delete-on-close"; (() = readdir $directory) <= 2 };
for (1 .. 50) { last if $is_deleted->(); sleep 0.2 }
$is_deleted->() or push @errors, 'delete-on-close: the file is still there';
remove_tree $root, { error => \my $ignored };
# Some clients and versions of Samba cannot keep these two files. The drill has judged them.
print "note, which the drill has judged: $_\n" for grep /^(twice|delete-on-close)/, @errors;
@errors = grep !/^(twice|delete-on-close)/, @errors;
fail join '; ', @errors if @errors;
fail 'the server has not confirmed a failover in which the handles were reclaimed' if $answer ne $code;
print "result: passed\n";
END

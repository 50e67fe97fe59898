# Checks on Windows whether open files survive a failover. See docs/operating/clients.md. The script uses
# nothing that Windows PowerShell 5.1 lacks.
#
#     powershell -ExecutionPolicy Bypass -File check-failover.ps1 DIRECTORY
param([Parameter(Mandatory = $true)] [string] $Directory)
$ErrorActionPreference = 'Stop'
"client: $([Environment]::OSVersion.VersionString), PowerShell $($PSVersionTable.PSVersion)"

function Stop-Check($why) { [Console]::WriteLine("result: FAILED: $why"); exit 1 }
# A buffer of one byte hands each write to the system at once.
function Open-File($path, $mode, $access, $options = 'None') {
    [IO.FileStream]::new($path, [IO.FileMode] $mode, [IO.FileAccess] $access,
        [IO.FileShare] 'ReadWrite, Delete', 1, [IO.FileOptions] $options)
}
function Write-Text($file, $text) { $file.Write([Text.Encoding]::ASCII.GetBytes($text), 0, $text.Length) }

# `holdfast drill` computes the code from the paths, and prints it only if the handles were reclaimed.
$number = [long] (Get-Random -Maximum 1000000)
$code = [string] (($number * 7919 + 13) % 1000000)
$kinds = 'idle', 'locked', 'unflushed', 'renamed', 'twice', 'delete-on-close'
$file = @{}
$path = @{}
try {
    $root = Join-Path (Convert-Path -LiteralPath $Directory) "holdfast-check-$number"
    $copies = [IO.Directory]::CreateDirectory((Join-Path $root 'copies')).FullName
    foreach ($kind in $kinds) {
        $path[$kind] = Join-Path ([IO.Directory]::CreateDirectory((Join-Path $root $kind)).FullName) 'file'
        $options = if ($kind -eq 'delete-on-close') { 'DeleteOnClose' } else { 'None' }
        $file[$kind] = Open-File $path[$kind] 'CreateNew' 'ReadWrite' $options
        Write-Text $file[$kind] "before`n"
        if ($kind -ne 'unflushed') { $file[$kind].Flush($true) }
    }
    $file['locked'].Lock(0, 100)
    [IO.File]::Move($path['renamed'], $path['renamed'] + '-new')
    $path['renamed'] += '-new'
    $second = Open-File $path['twice'] 'Open' 'Read'
} catch {
    Stop-Check $_.Exception.Message
}

'The files are open. Now run `holdfast drill NODE --wait` on a server, and enter the code that it prints.'
'If it prints none, press Enter.'
$line = [IO.StreamReader]::new([Console]::OpenStandardInput()).ReadLineAsync()
$attempts = 0
$pause = 0.0
$copied = [Collections.ArrayList]::new()
while (-not $line.Wait(200)) {
    $attempts++
    $clock = [Diagnostics.Stopwatch]::StartNew()
    try {
        $copy = Open-File (Join-Path $copies $attempts) 'Create' 'Write'
        try { Write-Text $copy ("$attempts`n" * 1000); $copy.Flush($true) } finally { $copy.Dispose() }
        $null = $copied.Add($attempts)
    } catch {
        "the copy $attempts got an error: $($_.Exception.Message)"
    }
    $pause = [Math]::Max($pause, $clock.Elapsed.TotalSeconds)
}
"copies: $attempts, of which $($attempts - $copied.Count) got an error"
"longest pause: $([Math]::Round($pause, 1)) s"

'Checking the files. That can take a minute.'
$errors = [Collections.ArrayList]::new()
function Test-Step($what, $step) {
    try { if ((& $step) -eq $false) { throw 'the result is wrong' } }
    catch { $null = $errors.Add("${what}: $($_.Exception.Message)") }
}
foreach ($kind in $kinds) {
    Test-Step "${kind}: write" { Write-Text $file[$kind] "after`n"; $file[$kind].Flush($true) }
}
Test-Step 'locked: unlock' { $file['locked'].Unlock(0, 100) }
Test-Step 'twice: read' { [IO.StreamReader]::new($second).ReadToEnd() -ceq "before`nafter`n" }
Test-Step 'twice: close' { $second.Dispose() }
foreach ($kind in $kinds) { Test-Step "${kind}: close" { $file[$kind].Dispose() } }
foreach ($kind in $kinds -ne 'delete-on-close') {
    Test-Step "${kind}: contents" { [IO.File]::ReadAllText($path[$kind]) -ceq "before`nafter`n" }
}
Test-Step 'delete-on-close: deletion' { -not [IO.File]::Exists($path['delete-on-close']) }
foreach ($name in $copied) {
    Test-Step "the copy $name" { [IO.File]::ReadAllText((Join-Path $copies $name)) -ceq ("$name`n" * 1000) }
}
Remove-Item -LiteralPath $root -Recurse -Force -ErrorAction SilentlyContinue
# Some clients and versions of Samba cannot keep these two files. The drill has judged them.
$judged = '^(twice|delete-on-close)'
$errors | Where-Object { $_ -match $judged } | ForEach-Object { "note, which the drill has judged: $_" }
$others = @($errors | Where-Object { $_ -notmatch $judged })
if ($others.Count -gt 0) { Stop-Check ($others -join '; ') }
if ("$($line.Result)".Trim() -ne $code) {
    Stop-Check 'the server has not confirmed a failover in which the handles were reclaimed'
}
'result: passed'

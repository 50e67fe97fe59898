# Checks on Windows whether an open file survives a failover. See docs/operating/clients.md.
#
#     powershell -ExecutionPolicy Bypass -File check-failover.ps1 DIRECTORY [SECONDS]
param(
    [Parameter(Mandatory = $true)] [string] $Directory,
    [ValidateRange(1, 3600)] [int] $Seconds = 120
)
$ErrorActionPreference = 'Stop'
$records = 0
$pause = 0.0
"client: $([Environment]::OSVersion.VersionString), PowerShell $($PSVersionTable.PSVersion)"
try {
    $name = "holdfast-check-$([DateTimeOffset]::Now.ToUnixTimeSeconds())-$PID.txt"
    $path = Join-Path (Convert-Path -LiteralPath $Directory) $name
    "file: $path"
    $written = [IO.MemoryStream]::new()
    $file = [IO.File]::Open($path, 'CreateNew', 'ReadWrite', 'Read')
    try {
        "Writing for $Seconds s. Switch off the serving node now."
        $clock = [Diagnostics.Stopwatch]::StartNew()
        while ($clock.Elapsed.TotalSeconds -lt $Seconds) {
            $record = [Text.Encoding]::ASCII.GetBytes(("{0:d15}`n" -f $records) * 256)
            $began = $clock.Elapsed.TotalSeconds
            $file.Write($record, 0, $record.Length)
            # Flush each record, so that it reaches the server instead of staying in the client's cache.
            $file.Flush($true)
            $pause = [Math]::Max($pause, $clock.Elapsed.TotalSeconds - $began)
            $written.Write($record, 0, $record.Length)
            $records++
            Start-Sleep -Milliseconds 100
        }
    } finally {
        $file.Dispose()
    }
    $written.Position = 0
    $hash = (Get-FileHash -InputStream $written).Hash
    "records: $records"
    "longest pause: $([Math]::Round($pause, 1)) s"
    "sha256: $($hash.ToLower())"
    if ((Get-FileHash -LiteralPath $path).Hash -ne $hash) { throw 'the file differs from what was written' }
    'result: no error. Now run `holdfast failovers show` and `sha256sum` on the serving node.'
} catch {
    "result: FAILED after $records records: $($_.Exception.Message)"
    exit 1
}

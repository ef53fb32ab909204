# Installs the `swarm` command on Windows, for this user, from the copy of swarm that contains this script. It needs no
# Python: uv (https://docs.astral.sh/uv/) is downloaded if it is missing, and downloads one. Packages get the versions
# in constraints.txt. In PowerShell:
#
#   powershell -ep Bypass scripts/install.ps1 [OPTIONS] [join INVITATION]
#
#   --light          leave out hub datasets, office and PDF files, 8-bit optimizers and --open-port
#   --torch BUILD    cpu, cu126 or cu132. By default, it suits the NVIDIA card if there is one
#   --print-torch    only print the build that suits this machine
#
# Stop your peer and run it again to update. `uv tool uninstall swarm-train` removes the command, and keeps your runs.

$UvVersion = '0.14.1'
$PythonVersion = '3.15'

function Stop-Install {
    $args | ForEach-Object { Write-Host "install: $_" }
    exit 1
}

function Get-NvidiaCards {
    if (-not (Get-Command nvidia-smi -ErrorAction Ignore)) { return }
    foreach ($line in (nvidia-smi '--query-gpu=driver_version,compute_cap,name' '--format=csv,noheader' 2>$null)) {
        if ($line -notmatch '^(\d+)[\d.]*, (\d+)\.(\d), (.*)') { continue }
        $capability = 10 * [int]$Matches[2] + [int]$Matches[3]
        [pscustomobject]@{ Driver = [int]$Matches[1]; Capability = $capability; Name = $Matches[4] }
    }
}

# CUDA 13 needs driver 580 and a card from the RTX 20 and GTX 16 series on. The RTX 50 series needs CUDA 13.
function Get-TorchBuild {
    $cards = @(Get-NvidiaCards)
    if (-not $cards) { return 'cpu' }
    if ($cards | Where-Object { $_.Capability -ge 100 }) { return 'cu132' }
    if ($cards | Where-Object { $_.Driver -lt 580 -or $_.Capability -lt 75 }) { return 'cu126' }
    'cu132'
}

# PyTorch has announced the end of its builds with CUDA 12.
function Test-Cuda12Build {
    $options = '--no-deps', '--python-version', $PythonVersion, '--constraints', 'constraints.txt'
    $found = 'torch' | & $uv pip compile - @options --torch-backend cu126 2>$null
    "$found" -match '\+cu126'
}

# A card that only needs a newer driver gets CUDA 13, so that it works after that update.
function Get-BuildWithoutCuda12 {
    if (Get-NvidiaCards | Where-Object { $_.Capability -ge 75 }) { 'cu132' } else { 'cpu' }
}

function Write-UnusedCards {
    foreach ($card in Get-NvidiaCards) {
        $start = "install: $($card.Name) will not be used"
        if ($card.Capability -lt 75) {
            Write-Host "${start}: CUDA 13 needs a card from the RTX 20 and GTX 16 series on"
        } elseif ($card.Driver -lt 580) {
            Write-Host "$start until you update its driver from $($card.Driver) to 580 or later"
        }
    }
}

# An earlier uv may not know where to download this Python.
function Test-RecentUv($uv) {
    if (-not (Get-Command $uv -ErrorAction Ignore)) { return $false }
    if ("$(& $uv --version)" -notmatch '^uv (\d+\.\d+)') { return $false }
    [version]$Matches[1] -ge [version]($UvVersion -replace '\.\d+$')
}

# The user's uv if that is recent enough, and otherwise a copy in swarm's cache folder.
function Find-Uv {
    $folder = Join-Path $env:LOCALAPPDATA "swarm/uv-$UvVersion"
    $copy = Join-Path $folder 'uv.exe'
    foreach ($uv in 'uv', $copy) {
        if (Test-RecentUv $uv) { return $uv }
    }
    Write-Host 'install: downloading uv, which installs the rest'
    $env:UV_UNMANAGED_INSTALL = $folder
    powershell -NoProfile -ExecutionPolicy Bypass -Command "irm https://astral.sh/uv/$UvVersion/install.ps1 | iex" | Out-Host
    $env:UV_UNMANAGED_INSTALL = $null
    if (-not (Test-Path -LiteralPath $copy)) {
        Stop-Install 'uv cannot be downloaded.' 'Check the network, or run `winget install astral-sh.uv`, and try again.'
    }
    $copy
}

function Invoke-Uv {
    & $uv @args
    if ($LASTEXITCODE -ne 0) {
        Stop-Install 'installing failed, for the reason above.' `
            'It needs the internet and 2 GB of disk space (up to 10 GB with a GPU). If a peer is running, stop it first.'
    }
}

# uv would keep any build, since each satisfies the pin. PyPI's build has no label, and is for CPUs.
function Test-OtherBuild {
    $packages = Join-Path $environment 'Lib/site-packages'
    $found = Get-ChildItem -LiteralPath $packages -Filter 'torch-*.dist-info' -ErrorAction Ignore | Select-Object -First 1
    if (-not $found) { return $false }
    if ($found.Name -match '\+(\w+)') { return $Matches[1] -ne $build }
    $build -ne 'cpu'
}

# Paths are relative because uv splits that of the constraints at spaces.
function Install-Packages {
    $options = @('--python', $PythonVersion, '--constraints', 'constraints.txt', '--build-constraints', 'constraints.txt')
    $options += '--compile-bytecode', '--reinstall-package', 'swarm-train', '--with', 'pip'
    $options += '--upgrade-package', 'chardet', '--upgrade-package', 'python-dateutil' # their pins are upper limits
    if ($build -ne 'cpu') { $options += '--torch-backend', $build, '--with', 'bitsandbytes' } # PyPI's build is for CPUs
    if (Test-OtherBuild) { $options += '--reinstall-package', 'torch' }
    $options += '--managed-python' # an installed Python may be a 32-bit one, for which torch has no build
    Invoke-Uv tool install @options ".$extras"
    # hivemind has no wheel for Windows. Its wheel for Linux is pure Python, apart from a daemon that is not used here.
    Invoke-Uv pip install --python $environment --python-platform linux --no-deps --constraints constraints.txt hivemind
    # Some requirements of py-libp2p have no wheels. The parts that swarm uses need only those in setup.cfg.
    Invoke-Uv pip install --python $environment --no-deps --constraints constraints.txt libp2p
    $pins = (Get-Content constraints.txt) -notmatch '^torch=='
    Set-Content -LiteralPath (Join-Path $environment 'swarm-constraints.txt') -Value $pins -Encoding Ascii
}

# It has no wheels for this Python, and only --open-port needs it, so a machine without a compiler goes without.
function Add-Miniupnpc {
    & $uv pip install --python $environment --constraints constraints.txt miniupnpc 2>&1 | Out-Null
    if ($LASTEXITCODE -ne 0) {
        Write-Host 'install: --open-port is left out, since miniupnpc cannot be built. It needs a C compiler'
    }
}

function Test-Torch {
    & (Join-Path $environment 'Scripts/python.exe') -c 'import torch'
    if ($LASTEXITCODE -ne 0) {
        Stop-Install 'torch cannot be loaded, probably because the Visual C++ runtime is missing.' `
            'Run `winget install Microsoft.VCRedist.2015+.x64`, and then this command again.'
    }
}

function Publish-Command {
    $folder = & $uv tool dir --bin
    if (-not (Get-Command uv -ErrorAction Ignore)) { Copy-Item -LiteralPath $uv $folder } # for `uv tool uninstall`
    if (($env:PATH -split [IO.Path]::PathSeparator) -notcontains $folder) {
        & $uv tool update-shell
        $env:PATH = $folder + [IO.Path]::PathSeparator + $env:PATH # for `join`
    }
    Write-Host 'install: done. In a new terminal, the command is: swarm'
    Write-Host 'install: type `swarm peer` wherever you read `python -m swarm.peer`'
}

$ErrorActionPreference = 'Continue' # Windows PowerShell takes any line on a program's stderr for an error
$build = ''
$extras = '[all]'
$words = @($args)
while ($words.Count -gt 0 -and $words[0] -ne 'join') {
    $used = 1
    switch ($words[0]) {
        '--light' { $extras = '' }
        '--torch' {
            $build = $words[1]
            $used = 2
            if ($build -notmatch '^(cpu|cu\d+)$') { Stop-Install '--torch needs a build: cpu, cu126 or cu132.' }
        }
        '--print-torch' { Get-TorchBuild; exit 0 }
        '--help' { (Get-Content -LiteralPath $PSCommandPath -TotalCount 11) -replace '^# ?'; exit 0 }
        default { Stop-Install "$_ is unknown; --help lists the options. An invitation follows the word join." }
    }
    $words = @($words | Select-Object -Skip $used)
}

if ($env:OS -ne 'Windows_NT') { Stop-Install 'this script is for Windows. Run scripts/install instead.' }
if ('AMD64' -notin $env:PROCESSOR_ARCHITECTURE, $env:PROCESSOR_ARCHITEW6432) {
    Stop-Install 'swarm runs on Windows only with an x64 processor.' 'Run `wsl --install`, and then scripts/install in WSL.'
}
$source = Split-Path $PSScriptRoot
if (-not (Test-Path -LiteralPath (Join-Path $source 'swarm/version.py'))) {
    Stop-Install "$source is not a copy of swarm." 'Run this script where it was unpacked or cloned.'
}
$isChosen = [bool]$build
if (-not $isChosen) { $build = Get-TorchBuild }

$encoding = [Console]::OutputEncoding
Push-Location -LiteralPath $source
try {
    [Console]::OutputEncoding = New-Object Text.UTF8Encoding # uv prints paths, and with them the user's name, in UTF-8
    $uv = Find-Uv
    $environment = Join-Path (& $uv tool dir) 'swarm-train'
    if (-not $isChosen) {
        if ($build -eq 'cu126' -and -not (Test-Cuda12Build)) {
            Write-Host 'install: this version of torch was not found for CUDA 12'
            $build = Get-BuildWithoutCuda12
        }
        if ($build -ne 'cu126') { Write-UnusedCards }
    }
    Write-Host "install: installing swarm with the $build build of torch, which can take minutes"
    Install-Packages
    Test-Torch
    if ($extras) { Add-Miniupnpc }
    Publish-Command
} finally {
    Pop-Location
    [Console]::OutputEncoding = $encoding
}
if ($words.Count -eq 0) { exit 0 }
swarm @words
exit $LASTEXITCODE

@echo off
rem Installs Strongroom's command and key storage provider. Run it as an administrator, in a 64-bit prompt.
rem `install remove` takes them away again, and leaves the configuration.
setlocal
set "programs=%ProgramFiles%\Strongroom"
set "data=%ProgramData%\Strongroom"
set "wide=%SystemRoot%\System32\strongroom-ksp.dll"
set "narrow=%SystemRoot%\SysWOW64\strongroom-ksp.dll"
rem A 32-bit prompt takes SysWOW64 for System32.
if defined PROCESSOR_ARCHITEW6432 goto failed
if /i "%~1"=="remove" goto remove

rem Any user may make a folder in ProgramData, and its configuration would say where passwords go.
if not exist "%data%" goto folders
rem Only an update trusts that folder: after `install remove`, somebody may have deleted it and made another.
if exist "%programs%\strongroom.exe" goto files
echo %data% is there already. Move it away, and bring its files back afterwards if they are yours.
exit /b 1

:folders
rem Only an administrator can make the first one.
if not exist "%programs%" mkdir "%programs%"
if not exist "%programs%" goto failed
mkdir "%data%"
if errorlevel 1 goto failed
rem The system and administrators, by numbers: their names depend on the language.
icacls "%data%" /inheritance:r /grant:r *S-1-5-18:(OI)(CI)F *S-1-5-32-544:(OI)(CI)F >nul
if errorlevel 1 goto failed

:files
copy /y "%~dp0strongroom.exe" "%programs%" >nul
if errorlevel 1 goto failed
call :replace "%~dp0x64\strongroom-ksp.dll" "%wide%"
if errorlevel 1 goto failed
call :replace "%~dp0x86\strongroom-ksp.dll" "%narrow%"
if errorlevel 1 goto failed
"%programs%\strongroom.exe" windows register
if errorlevel 1 goto failed
echo Next, for services: "%programs%\strongroom.exe" client join --machine LINE
echo For one person's programs, leave --machine out and use their ordinary prompt.
exit /b 0

:replace
call :take_away "%~2"
if errorlevel 1 exit /b 1
copy /y "%~1" "%~2" >nul
exit /b %errorlevel%

rem A provider that programs have loaded cannot be deleted, but it can be renamed.
:take_away
del "%~1" "%~1.*.old" >nul 2>&1
if exist "%~1" move "%~1" "%~1.%random%.old" >nul
if exist "%~1" exit /b 1
exit /b 0

:remove
"%programs%\strongroom.exe" windows unregister
if errorlevel 1 exit /b 1
call :take_away "%wide%"
if errorlevel 1 exit /b 1
call :take_away "%narrow%"
if errorlevel 1 exit /b 1
del "%programs%\strongroom.exe"
exit /b 0

:failed
echo Strongroom is not installed. Is this an administrator's 64-bit prompt?
exit /b 1

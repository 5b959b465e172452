@echo off
rem Installs Strongroom's command and key storage provider. Run it as an administrator, in a 64-bit prompt.
rem `install remove` takes them away again, and leaves the configuration.
setlocal
set "programs=%ProgramFiles%\Strongroom"
set "data=%ProgramData%\Strongroom"
set "wide=%SystemRoot%\System32\strongroom-ksp.dll"
set "narrow=%SystemRoot%\SysWOW64\strongroom-ksp.dll"
if /i "%~1"=="remove" goto remove

rem Any user may make a folder in ProgramData, and its configuration would say where passwords go.
if not exist "%data%" goto folder
if exist "%programs%\strongroom.exe" goto files
echo %data% is there already. Move it away, and bring its files back afterwards if they are yours.
exit /b 1

:folder
mkdir "%data%" || goto failed
rem The system and administrators, by numbers: their names depend on the language.
icacls "%data%" /inheritance:r /grant:r *S-1-5-18:(OI)(CI)F *S-1-5-32-544:(OI)(CI)F >nul || goto failed

:files
if not exist "%programs%" mkdir "%programs%"
copy /y "%~dp0strongroom.exe" "%programs%" >nul || goto failed
call :replace "%~dp0x64\strongroom-ksp.dll" "%wide%" || goto failed
call :replace "%~dp0x86\strongroom-ksp.dll" "%narrow%" || goto failed
"%programs%\strongroom.exe" windows register || goto failed
echo Next: "%programs%\strongroom.exe" enroll LINE
exit /b 0

rem A provider that programs have loaded cannot be overwritten, but it can be renamed.
:replace
if exist "%~2.old" del "%~2.old" >nul 2>&1
if exist "%~2" move /y "%~2" "%~2.old" >nul
copy /y "%~1" "%~2" >nul
exit /b %errorlevel%

:remove
"%programs%\strongroom.exe" windows unregister
del "%wide%" "%narrow%" "%programs%\strongroom.exe"
exit /b %errorlevel%

:failed
echo Strongroom is not installed. Is this an administrator's prompt?
exit /b 1

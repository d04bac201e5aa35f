# Packs the files that release.sh has prepared.
Name:           skep
Version:        %{skep_version}
Release:        1
Summary:        Swarm-mode cluster orchestrator with the Docker Engine API
License:        Apache-2.0
AutoReqProv:    no
# The binary is complete: nothing is stripped or searched.
%global debug_package %{nil}
%global __os_install_post %{nil}

%description
Skep joins machines into a swarm, runs services on them, and accepts their
traffic on every node. It is one static binary and needs only a Linux kernel.
The docker command and its SDKs work with it.

%install
cp -a %{skep_root}/. %{buildroot}/

%files
%defattr(-,root,root,-)
/usr/bin/skep
/usr/lib/systemd/system/skep.service
/usr/share/bash-completion/completions/skep
/usr/share/zsh/site-functions/_skep
/usr/share/fish/vendor_completions.d/skep.fish
/usr/share/man/man1/skep*.1.gz
%doc /usr/share/doc/skep
%dir /etc/skep
%config(noreplace) /etc/skep/skep.toml

%post
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
    # The first installation starts it. After an upgrade it restarts, and containers continue to run.
    if [ "$1" -eq 1 ]; then systemctl enable --now skep.service || :; else systemctl try-restart skep.service || :; fi
fi

%preun
if [ "$1" -eq 0 ]; then
    if [ -d /run/systemd/system ]; then systemctl disable --now skep.service || :; fi
    # Without the binary, nothing could control the containers and networks any more.
    skep halt || :
    # Files of `skep upgrade`.
    rm -f /usr/bin/skep.previous /usr/bin/skep.new
fi

%postun
if [ -d /run/systemd/system ]; then systemctl daemon-reload || :; fi

name: Prepare the runner
description: Frees disk space, and lifts the limits of Ubuntu that also apply inside a privileged container.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        # A runner guarantees only 14 GB.
        sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift /opt/hostedtoolcache/CodeQL
        df -h .
        # Tests create user namespaces, and run several instances of systemd and of the kubelet.
        sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0 fs.inotify.max_user_instances=8192
        # AppArmor selects a profile by the program's path, also in a container.
        if sudo grep -q '^tcpdump ' /sys/kernel/security/apparmor/profiles; then
          sudo apparmor_parser --remove /etc/apparmor.d/usr.bin.tcpdump
        fi

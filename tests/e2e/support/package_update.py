"""Shell scripts that give a host one pending package update, and take it away again."""

# Installs version 1 of a package with a file in /etc, and creates a repository with version 2. The host's own apt
# sources are moved aside, so that real updates cannot affect the test.
OFFER_UPDATE = """set -eu
mkdir -p /srv/repo
for version in 1 2; do
  rm -rf /srv/built
  mkdir -p /srv/built/DEBIAN /srv/built/etc
  echo "shipped $version" >/srv/built/etc/nexus-test.conf
  echo /etc/nexus-test.conf >/srv/built/DEBIAN/conffiles
  printf 'Package: nexus-test\\nVersion: %s\\nArchitecture: all\\nMaintainer: x <x@lab.test>\\nDescription: a test\\n' \
    $version >/srv/built/DEBIAN/control
  dpkg-deb --build /srv/built /srv/repo/nexus-test_$version.deb
done
cd /srv/repo
dpkg -i nexus-test_1.deb
echo mine >/etc/nexus-test.conf
{ dpkg-deb -f nexus-test_2.deb
  echo "Filename: ./nexus-test_2.deb"
  echo "Size: $(stat -c %s nexus-test_2.deb)"
  echo "SHA256: $(sha256sum nexus-test_2.deb | cut -d ' ' -f 1)"; } >Packages
mkdir /etc/apt/away
for path in /etc/apt/sources.list /etc/apt/sources.list.d/*; do [ ! -f $path ] || mv $path /etc/apt/away/; done
echo 'deb [trusted=yes] file:/srv/repo ./' >/etc/apt/sources.list.d/nexus-test.list
"""
RESTORE_SOURCES = """set -eu
dpkg --purge nexus-test
cd /etc/apt
rm sources.list.d/nexus-test.list
[ ! -f away/sources.list ] || mv away/sources.list .
find away -type f -exec mv {} sources.list.d/ ';'
rmdir away
"""

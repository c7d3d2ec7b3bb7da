"""The keys of a server, and the invitations of its sites.

The server's folder of keys has its own key and certificate, with which it signs those of the sites, its address, and
the certificate of each site that is invited. A site is let in only while its certificate is there. The server keeps no
key of a site.

An invitation is a line of JSON, and then in PEM the site's key, its certificate and that of the server.
"""

import json
import re
import ssl
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated, Self, TypedDict

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from manyhands.trainer.options.cluster import invited
from manyhands.utils.bounds import Bounds
from manyhands.utils.config.json_files import parse_json, read_json
from manyhands.utils.errors import UserError
from manyhands.utils.files.files import keep_private, write_private
from manyhands.utils.files.text_files import read_bytes

SERVER = "manyhands-server"
"""the name in the server's certificate. Sites trust only this one certificate, so the server's address may change"""
SERVER_DAYS = 20 * 365
SLOW_CLOCKS = timedelta(days=1)
"""a certificate is valid for so long before it is made"""
_NAME = re.compile(r"(?!(con|prn|aux|nul|com\d|lpt\d)$)[a-z0-9][a-z0-9_-]{0,39}")
"""becomes that of files, on any system"""
_HOST = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_-]{0,62}(\.[A-Za-z0-9_-]{1,63})*|[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:.]*")


class Address(TypedDict):
    """Where sites reach the server."""

    host: str
    port: Annotated[int, Bounds(least=1, most=65535)]


def check_name(name: str) -> None:
    """Raise UserError if a site cannot have this name."""
    if not _NAME.fullmatch(name):
        raise UserError(f"a site cannot be called {name!r:.60}: use at most 40 small letters, digits, - and _")


def check_host(host: str) -> None:
    """Raise UserError unless this is a name or an IP address."""
    if not _HOST.fullmatch(host):
        raise UserError(
            f"--host takes a name or an IP address without a port, such as hub.example.org, not {host!r:.60}"
        )


@dataclass(frozen=True)
class Keys:
    """The folder of a server's keys."""

    path: Path

    @property
    def _own(self) -> Path:
        return self.path / "server.pem"

    def _certificate_of(self, name: str) -> Path:
        return self.path / f"{name}.crt"

    def names(self) -> list[str]:
        """The sites that are invited."""
        return invited(self.path)

    def address(self) -> Address | None:
        """The server's address in the last invitation, if there is one."""
        file = self.path / "address.json"
        address: Address | None = read_json(file, Address) if file.exists() else None
        return address

    def invite(self, name: str, address: Address, lasts: timedelta, file: Path) -> None:
        """Write the invitation of a site. An earlier one for this name is not valid any more."""
        check_name(name)
        check_host(address["host"])
        signer, server = self._server()
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = _pem(_certify(name, key, signer, lasts))
        head = json.dumps({"site": name, **address}).encode() + b"\n"
        _write(file, head + _key_pem(key) + certificate + _pem(server))
        _write(self.path / "address.json", json.dumps(address).encode())
        _write(self._certificate_of(name), certificate)

    def revoke(self, name: str) -> None:
        """Let a site in no more. A server that is running notices it."""
        try:
            self._certificate_of(name).unlink()
        except OSError as error:
            raise UserError(f"cannot revoke the invitation of {name} ({error.strerror})") from None

    def expires(self, name: str) -> datetime:
        """When the invitation of a site ends."""
        return _certificates(self._certificate_of(name), 1)[0].not_valid_after_utc

    def objection(self, name: str, shown: bytes | None = None) -> str:
        """Why a site may not take part; empty if it may. ``shown``: the certificate with which it has come, in DER."""
        if not self._certificate_of(name).exists():
            return "its invitation was revoked"
        try:
            (certificate,) = _certificates(self._certificate_of(name), 1)
        except UserError:
            return "the server cannot read its copy of the site's certificate"
        if shown not in (None, certificate.public_bytes(serialization.Encoding.DER)):
            return "its invitation was replaced by a newer one"
        return "its invitation has expired" if certificate.not_valid_after_utc < datetime.now(UTC) else ""

    def context(self) -> ssl.SSLContext:
        """For a server that demands a certificate which it has signed itself."""
        context = _context(ssl.PROTOCOL_TLS_SERVER, self._own, _certificates(self._own, 1)[0])
        context.num_tickets = 0  # each connection shows its certificate anew
        return context

    def _server(self) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
        """The server's key and certificate, which are made at the first call."""
        if not self._own.exists():
            if self.names():
                raise UserError(f"{self._own} is missing: restore it, or choose another folder with --keys")
            new = ec.generate_private_key(ec.SECP256R1())
            _write(self._own, _key_pem(new) + _pem(_certify(SERVER, new, new, timedelta(SERVER_DAYS))))
        try:
            key = serialization.load_pem_private_key(read_bytes(self._own), password=None)
        except ValueError, TypeError, UnsupportedAlgorithm:
            key = None
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise UserError(f"{self._own} is damaged: restore it, or choose another folder with --keys")
        return key, _certificates(self._own, 1)[0]


@dataclass(frozen=True)
class Invitation:
    """What a site needs to connect."""

    name: str
    address: Address
    context: ssl.SSLContext
    """shows the site's certificate, and trusts only that of the server"""

    @classmethod
    def read(cls, file: Path) -> Self:
        """Raises UserError if it is damaged or has expired. From now on, only its owner can read the file."""
        first = read_bytes(file).removeprefix(b"\xef\xbb\xbf").partition(b"\n")[0]
        try:
            head = parse_json(first, Address)
            check_host(head["host"])
        except UserError:
            raise UserError(f"{file} is not an invitation, or is damaged: ask for one from manyhands invite") from None
        own, server = _certificates(file, 2)
        if (end := own.not_valid_after_utc) < datetime.now(UTC):
            raise UserError(f"{file} has expired on {end:%Y-%m-%d at %H:%M} UTC: ask for a new invitation")
        name = own.subject.rfc4514_string().removeprefix("CN=")
        check_name(name)
        keep_private(file)
        return cls(name, {"host": head["host"], "port": head["port"]}, _context(ssl.PROTOCOL_TLS_CLIENT, file, server))


def _context(side: int, own: Path, trusted: x509.Certificate) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.minimum_version, context.verify_mode = ssl.TLSVersion.TLSv1_3, ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(cadata=_pem(trusted).decode())
        context.load_cert_chain(own, password="")  # without a password, OpenSSL could ask for one
    except OSError:
        raise UserError(f"{own} is damaged: it has no key that fits its certificate") from None
    return context


def _certify(
    name: str, key: ec.EllipticCurvePrivateKey, signer: ec.EllipticCurvePrivateKey, lasts: timedelta
) -> x509.Certificate:
    """The certificate of the server, which signs its own, or that of a site, with which nobody can act as a server."""
    now, is_server = datetime.now(UTC), key is signer
    subject, issuer = (x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, one)]) for one in (name, SERVER))
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if is_server else [])]
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_server,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - SLOW_CLOCKS)
        .not_valid_after(now + lasts)
        .add_extension(x509.BasicConstraints(ca=is_server, path_length=0 if is_server else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )
    if is_server:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(SERVER)]), critical=False)
    return builder.sign(signer, hashes.SHA256())


def _certificates(file: Path, count: int) -> list[x509.Certificate]:
    content = read_bytes(file)
    try:
        found = x509.load_pem_x509_certificates(content)
        whole = all(one.subject.rfc4514_string() and one.not_valid_after_utc for one in found)  # they are read lazily
    except ValueError, TypeError, KeyError, x509.InvalidVersion:
        found, whole = [], False
    if len(found) != count or not whole:
        raise UserError(f"{file} is damaged: a certificate is missing or incomplete")
    return found


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    form = serialization.PrivateFormat.PKCS8
    return key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())


def _write(file: Path, content: bytes) -> None:
    try:
        write_private(file, content)
    except OSError as error:
        raise UserError(f"cannot write {file} ({error.strerror}): choose another folder") from None

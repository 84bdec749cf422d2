# Creates the certificates of the connection tests in the current directory, with the commands of PostgreSQL's manual.
set -eu
key() { openssl ecparam -name prime256v1 -genkey -noout -out "$1.key"; }
# sign NAME KEY COMMON_NAME ISSUER [EXTENSION...]. Without extensions, OpenSSL before 3.2 creates X.509 version 1.
sign() {
  name=$1 issuer=$4
  openssl req -new -key "$2.key" -subj "/CN=$3" -out "$name.csr"
  shift 4
  printf '%s\n' "$@" >extensions
  openssl x509 -req -in "$name.csr" -days "${days:-2}" -CA "$issuer.crt" -CAkey "$issuer.key" -CAcreateserial \
    ${1:+-extfile extensions} -out "$name.crt"
}
# revoke LIST ISSUER [CERTIFICATE]
revoke() {
  : >index
  printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=2\n' >ca.cnf
  [ $# = 2 ] || openssl ca -config ca.cnf -cert "$2.crt" -keyfile "$2.key" -revoke "$3.crt"
  openssl ca -config ca.cnf -cert "$2.crt" -keyfile "$2.key" -gencrl -out "$1.crl"
}

openssl genrsa -out server.key 2048
for name in root stranger impostor intermediate member client; do key $name; done
openssl req -new -x509 -days 2 -key root.key -subj /CN=root -out root.crt
openssl req -new -x509 -days 2 -key stranger.key -subj /CN=stranger -out stranger.crt
openssl req -new -x509 -days 2 -key impostor.key -subj /CN=root -out impostor.crt
sign intermediate intermediate intermediate root basicConstraints=critical,CA:TRUE
sign member member member root basicConstraints=CA:FALSE
sign client client certified root
sign foreign-client client certified stranger
openssl pkey -in client.key -aes256 -passout pass:hunter2 -out encrypted.key

sign modern server common.test root 'subjectAltName=IP:127.0.0.1,DNS:db.test,DNS:*.db.test'
sign manual server 127.0.0.1 root
days=-1 sign expired server 127.0.0.1 root
sign chained server db.test intermediate
cat intermediate.crt >>chained.crt
sign forged server db.test member
cat member.crt >>forged.crt
openssl req -new -x509 -days 2 -key server.key -subj /CN=db.test -out self-signed.crt
openssl ecparam -name secp521r1 -genkey -noout -out large-root.key
openssl req -new -x509 -days 2 -key large-root.key -subj /CN=large-root -out large-root.crt
sign large-curve server 127.0.0.1 large-root

revoke empty root
revoke revoked root modern
revoke unrelated stranger
mkdir revocations
cp revoked.crl "revocations/$(openssl crl -hash -noout -in revoked.crl).r0"

mkdir -p trusting/.postgresql distrusting/.postgresql
cp root.crt trusting/.postgresql/root.crt
cp client.crt trusting/.postgresql/postgresql.crt
cp client.key trusting/.postgresql/postgresql.key
cp stranger.crt distrusting/.postgresql/root.crt
chmod 644 ./*.crt
chmod 600 ./*.key trusting/.postgresql/postgresql.key

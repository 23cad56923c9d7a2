# Before manager.sh and node.sh: the machine signs its own certificate for the links. TLS_OPTIONS and TLS_ENV are for
# commands, which connect in plain text for as long as some machines may have no certificate.
TLS_OPTIONS= TLS_ENV=
link=/etc/shadowq/link
if [ "$LINK_TLS" != off ]; then
  new_certificate() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 7300 "$@"; }
  new_authority() { new_certificate -subj "/CN=$CLUSTER links" -addext keyUsage=critical,keyCertSign -keyout - -out -; }
  authority=$(mktemp -p /run)
  secret link-authority new_authority >"$authority"
  openssl x509 -in "$authority" -out $link-ca.crt
  new_certificate -subj "/CN=${NAME%%.*}" -CA "$authority" -CAkey "$authority" -keyout $link.key -out $link.crt \
    -addext basicConstraints=critical,CA:FALSE -addext "subjectAltName=DNS:$NAME,DNS:managers.${NAME#*.},IP:127.0.0.1"
  rm "$authority"
fi
if [[ $LINK_TLS == prefer || $LINK_TLS == require ]]; then
  TLS_OPTIONS="--tls-ca $link-ca.crt --tls-cert $link.crt --tls-key $link.key"
  TLS_ENV=$(printf 'SHADOWQ_LINK_TLS_%s\n' CA=$link-ca.crt CERT=$link.crt KEY=$link.key)
fi

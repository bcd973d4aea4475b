package testpg

import (
	"context"
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"fmt"

	"github.com/jackc/pgx/v5"
)

// speedUpLogins stores the role's password with one round of hashing instead of 4,096, which a client repeats for each
// connection. The rounds protect only passwords that can be guessed, and a temporary server has a random one.
func speedUpLogins(ctx context.Context, dsn string) error {
	config, err := pgx.ParseConfig(dsn)
	if err != nil {
		return err
	}
	secret, err := scramSecret(config.Password)
	if err != nil {
		return err
	}
	conn, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, "ALTER ROLE CURRENT_USER PASSWORD '"+secret+"'")
	return err
}

// scramSecret returns a password in the form that the server stores, from RFC 5803. The setting scram_iterations would do
// the same, but needs PostgreSQL 16.
func scramSecret(password string) (string, error) {
	const rounds = 1
	salt := []byte(rand.Text())
	salted, err := pbkdf2.Key(sha256.New, password, salt, rounds, sha256.Size)
	if err != nil {
		return "", err
	}
	storedKey := sha256.Sum256(sign(salted, "Client Key"))
	serverKey := sign(salted, "Server Key")
	encode := base64.StdEncoding.EncodeToString
	return fmt.Sprintf("SCRAM-SHA-256$%d:%s$%s:%s", rounds, encode(salt), encode(storedKey[:]), encode(serverKey)), nil
}

func sign(key []byte, message string) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(message))
	return mac.Sum(nil)
}

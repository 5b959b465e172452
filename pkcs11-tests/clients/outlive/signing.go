// Signs with keys of the token, two goroutines for each, until a file appears. Prints `signatures N, failed M` and each kind of
// failure; any failure is an exit code. Usage: signing MODULE TOKEN-LABEL FILE KEY-LABEL… (PIN in TOKEN_PIN)
// PAUSE_MS in the environment is the time that each goroutine waits after a signature.
package main

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"fmt"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/ThalesIgnite/crypto11"
)

var (
	lock       sync.Mutex
	signatures int
	failures   = map[string]int{}
)

func main() {
	token, err := crypto11.Configure(&crypto11.Config{Path: os.Args[1], TokenLabel: os.Args[2], Pin: os.Getenv("TOKEN_PIN")})
	if err != nil {
		fmt.Println("log in:", err)
		os.Exit(1)
	}
	var all sync.WaitGroup
	for _, label := range os.Args[4:] {
		key, err := token.FindKeyPair(nil, []byte(label))
		if err != nil || key == nil {
			fmt.Println("find the key:", label, err)
			os.Exit(1)
		}
		for i := 0; i < 2; i++ {
			all.Add(1)
			go func(label string, i int) {
				defer all.Done()
				work(label, key, os.Args[3], fmt.Sprint("go-", label, "-", i))
			}(label, i)
		}
	}
	all.Wait()
	failed := 0
	for _, times := range failures {
		failed += times
	}
	fmt.Printf("signatures %d, failed %d\n", signatures, failed)
	for text, times := range failures {
		fmt.Printf("  %d x %s\n", times, text)
	}
	if failed > 0 || signatures == 0 {
		os.Exit(1)
	}
}

func work(label string, key crypto.Signer, enough string, thread string) {
	pause, _ := strconv.Atoi(os.Getenv("PAUSE_MS"))
	for {
		if _, err := os.Stat(enough); err == nil {
			return
		}
		err := sign(key)
		lock.Lock()
		if err == nil {
			signatures++
		} else {
			failures[label+": "+err.Error()]++
		}
		lock.Unlock()
		if err != nil {
			time.Sleep(100 * time.Millisecond)
		} else if folder := os.Getenv("SIGNS_OF_LIFE"); folder != "" {
			os.WriteFile(folder+"/"+thread, nil, 0o600)
		}
		time.Sleep(time.Duration(pause) * time.Millisecond)
	}
}

func sign(key crypto.Signer) error {
	data := make([]byte, 500)
	rand.Read(data)
	digest := sha256.Sum256(data)
	signature, err := key.Sign(rand.Reader, digest[:], crypto.SHA256)
	if err != nil {
		return err
	}
	if public, is := key.Public().(*rsa.PublicKey); is {
		return rsa.VerifyPKCS1v15(public, crypto.SHA256, digest[:], signature)
	}
	if !ecdsa.VerifyASN1(key.Public().(*ecdsa.PublicKey), digest[:], signature) {
		return fmt.Errorf("a signature is wrong")
	}
	return nil
}
